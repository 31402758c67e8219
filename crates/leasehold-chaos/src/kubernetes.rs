//! A real Kubernetes API server with TLS, tokens and RBAC, and the programs that use it. No pod ever runs.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::etcd::{EtcdCluster, EtcdServer};
use crate::network::{Host, Place};
use crate::process::{self, Process};
use crate::{tls, within};

/// `scripts/test kubernetes` fetches this version.
const VERSION: &str = "1.34.3";
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The users, each with the token `NAME-token`. `nobody` has no rights.
const USERS: [&str; 4] = ["admin", "app", "nobody", "throttled"];

#[track_caller]
fn program(package: &str, name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/test-servers");
    let path = folder.join(format!("kubernetes-{package}-{VERSION}/bin/{name}"));
    assert!(path.exists(), "{} is missing: run scripts/test kubernetes", path.display());
    path.display().to_string()
}

/// A running API server and its etcd, killed on drop. The user `app` and the service account `default` may use
/// the Leases of the namespace `default`.
#[derive(Debug)]
pub struct ApiServer {
    process: Option<Process>,
    place: Place,
    etcd_address: String,
    /// Absent in a [`ControlPlane`].
    own_etcd: Option<EtcdServer>,
    folder: TempDir,
    port: u16,
}

impl ApiServer {
    /// Starts a server, and waits until it serves Leases.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        let etcd = EtcdServer::start();
        let mut server = Self::start_at(Place::Loopback, &etcd, None);
        server.own_etcd = Some(etcd);
        server
    }

    /// Further servers share the certificates and roles of the `first`.
    #[track_caller]
    fn start_at(place: Place, etcd: &EtcdServer, first: Option<&Self>) -> Self {
        let (folder, etcd_address) = (process::temp_dir("kube"), etcd.address());
        let mut server = Self { process: None, place, etcd_address, own_etcd: None, folder, port: 0 };
        if let Some(first) = first {
            for file in ["ca.crt", "server.crt", "server.key"] {
                fs::copy(first.path(file), server.path(file)).expect("the temporary directory is writable");
            }
        } else {
            tls::make_certificates(server.folder.path());
        }
        let groups = |user| if user == "admin" { ",system:masters" } else { "" };
        let tokens = USERS.map(|user| format!("{user}-token,{user},{user}{}\n", groups(user)));
        server.write("tokens.csv", &tokens.concat());
        for user in USERS {
            server.write(&format!("{user}.token"), &format!("{user}-token"));
        }
        process::retry_port_conflicts("kube-apiserver", || {
            server.port = server.place.port(6443);
            server.launch()
        });
        if first.is_none() {
            server.grant_role();
        }
        within(START_TIMEOUT, "the role applies", || {
            server.try_kubectl(&["get", "leases", "--as=app"], "").is_ok()
        });
        // Watches are throttled until its cache is filled.
        let watch = "/apis/coordination.k8s.io/v1/namespaces/default/leases?watch=true&timeoutSeconds=1";
        within(START_TIMEOUT, "a watch starts", || server.try_kubectl(&["get", "--raw", watch], "").is_ok());
        server
    }

    fn grant_role(&self) {
        let role = fs::read_to_string(
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../packaging/kubernetes/rbac.yaml"),
        );
        self.apply(&role.expect("the manifest"));
        // No controller creates it.
        self.kubectl(&["create", "serviceaccount", "default"]);
        let subjects = ["--user=app", "--user=throttled", "--serviceaccount=default:default"];
        self.kubectl(&[&["create", "rolebinding", "tests", "--role=leasehold"][..], &subjects].concat());
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("the temporary directory is writable");
    }

    /// Returns the log if the server exits.
    fn launch(&mut self) -> Result<(), String> {
        for user in ["admin", "app"] {
            let config = format!(
                "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
                 clusters: [{{name: test, cluster: {{server: 'https://{}', tls-server-name: localhost, \
                 certificate-authority: ca.crt}}}}]\n\
                 users: [{{name: test, user: {{token: {user}-token}}}}]\n\
                 contexts: [{{name: test, context: {{cluster: test, user: test, namespace: default}}}}]\n",
                self.place.control(self.port)
            );
            self.write(&format!("{user}.kubeconfig"), &config);
        }
        let arguments = format!(
            "--etcd-servers=http://{} --bind-address={} --secure-port={} --advertise-address={} \
             --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24 --profiling=false \
             --tls-cert-file=server.crt --tls-private-key-file=server.key --token-auth-file=tokens.csv \
             --authorization-mode=RBAC --service-account-issuer=https://127.0.0.1 \
             --service-account-key-file=server.crt --service-account-signing-key-file=server.key",
            self.etcd_address,
            self.place.listen_ip(),
            self.port,
            self.place.ip()
        );
        let mut process = self.start_logged("kube-apiserver", &arguments, "apiserver.log");
        let log = || fs::read_to_string(self.path("apiserver.log")).unwrap_or_default();
        // Nothing is sent before the log shows that the port is this server's.
        within(START_TIMEOUT, "the API server listens", || {
            process.has_exited() || log().contains("Serving securely")
        });
        within(START_TIMEOUT, "the API server is ready", || {
            let responds = |path| self.try_kubectl(&["get", "--raw", path], "").is_ok();
            process.has_exited() || responds("/readyz") && responds("/api/v1/namespaces/default")
        });
        if process.has_exited() {
            return Err(log());
        }
        self.process = Some(process);
        Ok(())
    }

    fn start_logged(&self, name: &str, arguments: &str, log: &str) -> Process {
        let log = File::create(self.path(log)).expect("the temporary directory is writable");
        let process = self.place.start(&program("server", name), |command| {
            command.args(arguments.split_whitespace()).current_dir(self.folder.path());
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        });
        process.expect("a process can be started")
    }

    /// Its port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Its address for clients, as `IP:PORT`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.place.ip(), self.port)
    }

    /// The host that it was started on.
    #[track_caller]
    pub fn host(&self) -> &Host {
        self.place.host()
    }

    /// The authority that has signed its certificate.
    pub fn ca_certificate(&self) -> PathBuf {
        self.path("ca.crt")
    }

    /// The store URL for the user `app`, with a timeout that suits a busy machine.
    pub fn url(&self) -> String {
        self.url_as("app")
    }

    /// The same for `admin`, `nobody` or `throttled`.
    pub fn url_as(&self, user: &str) -> String {
        self.url_with(&self.path(&format!("{user}.token")))
    }

    /// The same for the token in a file.
    pub fn url_with(&self, token: &Path) -> String {
        let (address, ca, token) = (self.address(), self.ca_certificate(), token.display());
        format!("kubernetes://{address}/default?timeout=30s&ca={}&token_file={token}", ca.display())
    }

    fn configure_kubectl(&self, command: &mut Command, user: &str) {
        command.arg("--kubeconfig").arg(self.path(&format!("{user}.kubeconfig")));
        command.arg("--cache-dir").arg(self.path("cache"));
    }

    /// Runs `kubectl` as `admin` with this input. Returns its output or its errors.
    pub fn try_kubectl(&self, args: &[&str], input: &str) -> Result<String, String> {
        let mut command = Command::new(program("client", "kubectl"));
        self.configure_kubectl(&mut command, "admin");
        command.arg("--request-timeout=30s").args(args);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.expect("kubectl can be started");
        // If it does not read, it says why.
        let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
        let output = child.wait_with_output().expect("kubectl ends");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Runs `kubectl` as `admin`, and returns its output.
    #[track_caller]
    pub fn kubectl(&self, args: &[&str]) -> String {
        self.try_kubectl(args, "").unwrap_or_else(|errors| panic!("kubectl {args:?}: {errors}"))
    }

    /// Creates the objects in a manifest.
    #[track_caller]
    pub fn apply(&self, manifest: &str) {
        let created = self.try_kubectl(&["create", "--validate=false", "-f", "-"], manifest);
        created.unwrap_or_else(|errors| panic!("{manifest}: {errors}"));
    }

    /// Starts `kubectl proxy` for the user `app`.
    #[must_use]
    pub fn kubectl_proxy(&self) -> KubectlProxy {
        let process = Process::start(&program("client", "kubectl"), |command| {
            self.configure_kubectl(command, "app");
            command.args(["proxy", "--address=127.0.0.1", "--port=0"]);
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        });
        let (mut process, mut line) = (process.expect("a process can be started"), String::new());
        BufReader::new(process.stdout().expect("a pipe")).read_line(&mut line).expect("a line");
        let port = line.trim().rsplit(':').next().and_then(|port| port.parse().ok());
        KubectlProxy {
            port: port.unwrap_or_else(|| panic!("kubectl proxy: {line}")),
            _process: Running(Some(process)),
        }
    }

    /// Starts `kube-scheduler`, whose client-go campaigns for `lease` in the namespace `default` with a lease of
    /// `seconds`. Returns once it does.
    #[must_use]
    pub fn scheduler(&self, lease: &str, seconds: u32) -> Running {
        let arguments = format!(
            "--kubeconfig=admin.kubeconfig --secure-port=0 --leader-elect-resource-namespace=default \
             --leader-elect-resource-name={lease} --leader-elect-lease-duration={seconds}s \
             --leader-elect-renew-deadline={}s --leader-elect-retry-period=200ms",
            seconds - 1
        );
        let log = format!("{lease}.log");
        let mut process = self.start_logged("kube-scheduler", &arguments, &log);
        within(START_TIMEOUT, "the scheduler campaigns", || {
            let log = fs::read_to_string(self.path(&log)).unwrap_or_default();
            assert!(!process.has_exited(), "{log}");
            log.to_lowercase().contains("attempting to acquire")
        });
        Running(Some(process))
    }

    /// Sends SIGKILL and waits for the exit. etcd keeps running.
    pub fn kill9(&mut self) {
        drop(Running(self.process.take()));
    }

    /// Kills it if it is running, starts it again on the same port, and waits until it is ready.
    #[track_caller]
    pub fn restart(&mut self) {
        drop(Running(self.process.take()));
        process::retry_port_conflicts("kube-apiserver", || self.launch());
    }

    /// Saves a snapshot of its etcd for [`restore`](Self::restore).
    #[track_caller]
    pub fn back_up(&self) {
        self.own_etcd.as_ref().expect("the server has its own etcd").back_up();
    }

    /// Kills it, restores its etcd from the last [backup](Self::back_up), and restarts it.
    #[track_caller]
    pub fn restore(&mut self) {
        self.kill9();
        self.own_etcd.as_mut().expect("the server has its own etcd").restore();
        self.restart();
    }

    /// Sends SIGSTOP.
    pub fn pause(&self) {
        self.process.as_ref().expect("the server is running").pause();
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.process.as_ref().expect("the server is running").resume();
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        drop(Running(self.process.take()));
    }
}

/// API servers and their etcd on hosts. As with kubeadm, each server uses one member.
#[derive(Debug)]
pub struct ControlPlane {
    /// The API servers, in the order of their members.
    pub servers: Vec<ApiServer>,
    /// Their etcd.
    pub etcd: EtcdCluster,
}

impl ControlPlane {
    /// Starts them, and waits until each serves Leases.
    #[must_use]
    #[track_caller]
    pub fn start(etcd_hosts: &[Host], api_hosts: &[Host]) -> Self {
        let (etcd, mut servers) = (EtcdServer::builder().start_on(etcd_hosts), Vec::new());
        for (place, member) in Place::all(api_hosts).into_iter().zip(etcd.members.iter().cycle()) {
            servers.push(ApiServer::start_at(place, member, servers.first()));
        }
        Self { servers, etcd }
    }

    /// The store URL for the user `app` with default options, through an IP address or a full name.
    pub fn url_via(&self, host: impl std::fmt::Display) -> String {
        let first = &self.servers[0];
        let (port, ca, token) = (first.port, first.ca_certificate(), first.path("app.token"));
        format!("kubernetes://{host}:{port}/default?ca={}&token_file={}", ca.display(), token.display())
    }
}

/// A program that is killed on drop.
#[derive(Debug)]
pub struct Running(Option<Process>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(process) = self.0.take() {
            process.kill();
        }
    }
}

/// A running `kubectl proxy`, which serves the API over plain HTTP. Killed on drop.
#[derive(Debug)]
pub struct KubectlProxy {
    port: u16,
    _process: Running,
}

impl KubectlProxy {
    /// Its port.
    pub fn port(&self) -> u16 {
        self.port
    }
}
