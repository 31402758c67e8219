//! Parsing of Kubernetes URLs, and the defaults of a pod.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use url::Url;

use crate::store::connect::address::{UrlSyntax, authority, non_empty};
use crate::store::connect::login::{Login, Names};
use crate::store::connect::small_file;
use crate::store::connect::tls;
use crate::stores::kubernetes::format::names::is_namespace;
use crate::types::{Error, Result};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// More Leases than this burden the cluster's etcd.
const DEFAULT_MAX_LEASES: usize = 2_000;
/// Where a pod finds its token, its namespace and the cluster's certificate authority.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const FORM: UrlSyntax = UrlSyntax {
    example: "kubernetes: in a pod, kubernetes://host[:port]/NAMESPACE?ca=FILE&token_file=FILE from outside, or \
              kubernetes+http://127.0.0.1:8001/NAMESPACE for kubectl proxy; a kubeconfig is not read",
    secret: "token",
};
const LOGIN: [Names; 2] = [Names { word: "user", variables: &[] }, Names { word: "token", variables: &[] }];

/// A validated Kubernetes URL. The token never appears in `Debug` output or errors.
///
/// ```
/// use leasehold::stores::kubernetes::KubernetesConfig;
/// let config = KubernetesConfig::from_url("kubernetes://api.example:6443/shop?token_file=/run/token")?;
/// assert_eq!(&*config.location(), "kubernetes://api.example:6443/shop");
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct KubernetesConfig {
    /// The host and the port.
    pub(crate) server: String,
    pub(crate) is_tls: bool,
    pub(crate) tls: tls::Options,
    pub(crate) login: Login,
    pub(crate) namespace: String,
    pub(crate) timeout: Duration,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) max_leases: usize,
}

impl KubernetesConfig {
    /// Parses a URL. Files named in it are read when the store connects.
    ///
    /// - Scheme: `kubernetes` (HTTPS, default port 443) or `kubernetes+http` (default port 8001).
    /// - Host: the API server. Without one, the pod's environment and service account supply whatever the URL
    ///   leaves out, and its namespace is read now.
    /// - Password: a bearer token.
    /// - Path: the namespace.
    /// - Parameters: `timeout` (default `5s`), `connect_timeout`, `max_leases` (in the namespace; default 2000),
    ///   `token_file`, and for TLS `ca`, `fingerprint`, `cert` and `key` (see `docs/reference/tls.md`).
    ///
    /// # Errors
    /// `Invalid`, naming the incorrect part.
    pub fn from_url(text: &str) -> Result<Self> {
        FORM.read(text, || Self::parse(text, &|name| std::env::var(name).ok(), Path::new(SERVICE_ACCOUNT)))
    }

    fn parse(text: &str, environment: &dyn Fn(&str) -> Option<String>, account: &Path) -> Result<Self> {
        // The parser's errors never quote the input, which may contain a token.
        let url = Url::parse(text).map_err(|error| FORM.bad(format!("invalid Kubernetes URL: {error}")))?;
        let is_tls = match url.scheme() {
            "kubernetes" => true,
            "kubernetes+http" => false,
            other => return Err(FORM.bad(format!("unknown scheme {}", FORM.shown(other)))),
        };
        if !url.username().is_empty() {
            return Err(FORM.bad("the URL has a user: write a token as kubernetes://:TOKEN@host"));
        }
        if url.fragment().is_some() {
            return Err(FORM.bad("a # starts a URL fragment: write it as %23"));
        }
        if !url.path().is_empty() && !url.path().starts_with('/') {
            return Err(
                FORM.bad("write a host as kubernetes://HOST, or a namespace as kubernetes:///NAMESPACE")
            );
        }
        let token = url.password().map(|text| FORM.decoded(text, "token")).transpose()?;
        let mut config = Self {
            server: String::new(),
            is_tls,
            tls: tls::Options::default(),
            login: Login::new(&LOGIN, None, token.and_then(non_empty)),
            namespace: url.path().trim_matches('/').to_owned(),
            timeout: DEFAULT_TIMEOUT,
            connect_timeout: None,
            max_leases: DEFAULT_MAX_LEASES,
        };
        FORM.parameters(url.query().unwrap_or_default(), |key, value| config.take_parameter(key, value))?;
        if url.host().is_none() && is_tls {
            config.complete_from_pod(environment, account)?;
        } else {
            let (host, port) = FORM.host_of(&url, if is_tls { 443 } else { 8001 })?;
            config.server = authority(&host, port);
        }
        config.check()
    }

    fn take_parameter(&mut self, key: &str, value: &str) -> Result<()> {
        match key {
            "timeout" => self.timeout = FORM.timeout(FORM.duration(value, key)?)?,
            "connect_timeout" => self.connect_timeout = FORM.connect_timeout(value)?,
            "max_leases" => {
                let max = value.parse().ok().filter(|max| *max > 0);
                self.max_leases =
                    max.ok_or_else(|| FORM.bad("max_leases is not a number above 0, such as 5000"))?;
            }
            "token_file" => self.login.password.file = Some(FORM.file(value, key)?),
            _ if self.tls.take_parameter(FORM, key, value)? => {}
            _ => {
                return Err(FORM.bad(format!(
                    "unknown parameter {} (known: timeout, connect_timeout, max_leases, token_file, and for TLS \
                     ca, fingerprint, cert, key)",
                    FORM.shown(key)
                )));
            }
        }
        Ok(())
    }

    fn complete_from_pod(
        &mut self,
        environment: &dyn Fn(&str) -> Option<String>,
        account: &Path,
    ) -> Result<()> {
        let variable = |name: &str| {
            let missing =
                || FORM.bad(format!("the URL has no host, and this is not a pod: {name} is not set"));
            environment(name).and_then(non_empty).ok_or_else(missing)
        };
        let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
        let port = port.parse().map_err(|_| FORM.bad("KUBERNETES_SERVICE_PORT is not a port"))?;
        self.server = authority(&host, port);
        if self.tls.fingerprints.is_empty() {
            self.tls.ca.get_or_insert_with(|| account.join("ca.crt"));
        }
        if self.tls.cert.is_none() {
            self.login.password.file.get_or_insert_with(|| account.join("token"));
        }
        if self.namespace.is_empty() {
            let path = account.join("namespace");
            let text = small_file::read_text(&path).map_err(|error| {
                Error::invalid(format!("the pod has no service account: {} cannot be read", path.display()))
                    .caused_by(error)
                    .advise("set automountServiceAccountToken: true in the pod's spec")
            })?;
            text.trim().clone_into(&mut self.namespace);
        }
        Ok(())
    }

    fn check(self) -> Result<Self> {
        // A default would give processes in other namespaces separate locks.
        if self.namespace.is_empty() {
            return Err(FORM.bad("the namespace is missing"));
        }
        if !is_namespace(&self.namespace) {
            return Err(FORM.bad("the path is not a namespace: up to 63 lower-case letters, digits and -"));
        }
        self.login.check(FORM)?;
        self.tls.check(FORM, self.is_tls, "kubernetes://")?;
        Ok(self)
    }

    /// Whether requests are encrypted, or stay on this host.
    pub(crate) fn can_keep_a_secret(&self) -> bool {
        let is_loopback = self.server.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback());
        self.is_tls || is_loopback || self.server.starts_with("localhost:")
    }

    /// Returns the store's URL without the token.
    pub fn location(&self) -> Arc<str> {
        let scheme = if self.is_tls { "kubernetes" } else { "kubernetes+http" };
        format!("{scheme}://{}/{}", self.server, self.namespace).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::connect::address::assert_invalid;

    fn outside(url: &str) -> Result<KubernetesConfig> {
        FORM.read(url, || KubernetesConfig::parse(url, &|_| None, Path::new("/nowhere")))
    }

    #[test]
    fn every_part_of_a_url_is_parsed() {
        let config = outside("kubernetes://:hunter2@API.example/shop/?ca=/ca&timeout=2s").unwrap();
        assert_eq!(&*config.location(), "kubernetes://api.example:443/shop");
        assert_eq!((config.login.given(), config.timeout.as_secs()), ([None, Some("hunter2")], 2));
        assert!(!format!("{config:?}").contains("hunter2"));
        let proxied = outside("kubernetes+http://[::1]/shop").unwrap();
        assert_eq!(&*proxied.location(), "kubernetes+http://[::1]:8001/shop");
        assert!(config.can_keep_a_secret() && proxied.can_keep_a_secret());
        assert!(!outside("kubernetes+http://localhost.example/shop").unwrap().can_keep_a_secret());
    }

    #[test]
    fn pod_supplies_what_the_url_leaves_out() {
        let account = tempfile::tempdir().unwrap();
        let environment =
            |name: &str| Some(if name.ends_with("HOST") { "fd00::1" } else { "443" }.to_owned());
        let in_pod = |url| KubernetesConfig::parse(url, &environment, account.path());
        assert_invalid(in_pod("kubernetes:"), "kubernetes:", "automountServiceAccountToken");
        std::fs::write(account.path().join("namespace"), "shop\n").unwrap();
        for url in ["kubernetes:", "kubernetes://", "kubernetes:///", "kubernetes:?timeout=1s"] {
            let config = in_pod(url).unwrap();
            assert_eq!(&*config.location(), "kubernetes://[fd00::1]:443/shop");
            assert_eq!(config.tls.ca, Some(account.path().join("ca.crt")));
            assert_eq!(config.login.password.file, Some(account.path().join("token")));
        }
        assert_eq!(in_pod("kubernetes:///other").unwrap().namespace, "other");
        assert_eq!(
            in_pod("kubernetes://h/shop").unwrap().login.password.file,
            None,
            "the token stays at home"
        );
    }

    #[test]
    fn user_of_kubectl_is_told_that_the_kubeconfig_is_not_read() {
        for url in ["kubernetes:", "kubernetes:///shop", "kubernetes://h/shop?context=test"] {
            assert_invalid(outside(url), url, "kubeconfig is not read");
        }
    }

    #[test]
    fn invalid_url_error_names_the_part_but_not_the_token() {
        for (url, part) in [
            ("kubernetes:", "not a pod"),
            ("kubernetes:shop", "kubernetes:///NAMESPACE"),
            ("kubernetes+http:///shop", "host"),
            ("kubernetes://:hunter2@h", "namespace is missing"),
            ("kubernetes://:hunter2@h/Shop", "not a namespace"),
            ("kubernetes://:hunter2@h/a/b", "not a namespace"),
            ("kubernetes://me:hunter2@h/a", "user"),
            ("kubernetes://:hunter2@h/a?token_file=/x", "both"),
            ("kubernetes://:hunter2@h/a?namespace=b", "unknown parameter"),
            ("kubernetes://:hunter2@h/a?timeout=0s", "timeout"),
            ("kubernetes://:hunter2@h/a?max_leases=0", "max_leases"),
            ("kubernetes://:hunter2@h/a?max_leases=5,000", "max_leases"),
            ("kubernetes+http://:hunter2@h/a?ca=/x", "TLS"),
            ("kubernetes://:hunter2#@h/a", "%23"),
        ] {
            assert_invalid(outside(url), url, part);
        }
    }
}
