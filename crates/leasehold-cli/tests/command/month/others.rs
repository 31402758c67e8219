//! SQLite, PostgreSQL, etcd, Consul and Kubernetes.

use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::{APP, EtcdServer};
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::postgres::PostgresServer;

use super::{Installation, Urls};
use crate::common::{TestEnv, eventually, text};
use crate::manual::book;
use crate::stores::permissions::GRACE;
use crate::stores::readers::{add_etcd_user, printed};

pub(super) struct Sqlite(pub(super) TestEnv);

impl Installation for Sqlite {
    fn urls(&self) -> Urls {
        Urls::new(self.0.url(), self.0.url())
    }

    /// It has no server.
    fn restart(&mut self) {}
}

pub(super) struct Postgres {
    server: PostgresServer,
    options: String,
}

impl Postgres {
    /// An administrator sets up the schema, for a role that may create nothing.
    pub(super) fn start(options: String) -> Self {
        let site = Self { server: PostgresServer::builder().setting("fsync", "on").start(), options };
        site.server.sql("CREATE ROLE app LOGIN; CREATE ROLE reader LOGIN");
        site.server.sql(text(&TestEnv::with_store(site.urls().first_host).exits(0, ["schema"]).stdout));
        site.server.sql(&printed("jobs.md", "GRANT USAGE"));
        site
    }
}

impl Installation for Postgres {
    fn urls(&self) -> Urls {
        Urls::new(self.server.url_as("app") + &self.options, self.server.url_as("reader") + &self.options)
    }

    fn restart(&mut self) {
        self.server.stop();
        self.server.restart();
    }

    fn end_grace(&self) {
        if self.options.contains("grace") {
            self.server.sql(&format!(
                "INSERT INTO leasehold.grace VALUES (true, leasehold.incarnation(txid_current()::text), {}, NULL)
                 ON CONFLICT (is_only_row) DO UPDATE SET incarnation = excluded.incarnation, ends = NULL",
                GRACE.as_millis()
            ));
        }
    }
}

pub(super) struct Etcd(EtcdServer);

impl Etcd {
    pub(super) fn start() -> Self {
        let mut server = EtcdServer::start();
        add_etcd_user(&server, "reader", "jobs.md");
        server.enable_auth("app/");
        Self(server)
    }
}

impl Installation for Etcd {
    fn urls(&self) -> Urls {
        Urls::new(self.0.app_url(), self.0.app_url().replace(&format!("//{APP}:"), "//reader:"))
    }

    fn restart(&mut self) {
        self.0.stop();
        self.0.restart();
        self.0.wait_until_healthy();
    }
}

/// The first host has an agent of its own.
pub(super) struct Consul {
    server: ConsulAgent,
    client: ConsulAgent,
    writer: String,
    reader: String,
}

impl Consul {
    pub(super) fn start() -> Self {
        let server = ConsulAgent::builder().persistent().acl().start();
        let page = book::read("docs/reference/stores/consul.md");
        let (rules, _) = page.split_once("```hcl\n").unwrap().1.split_once("```").unwrap();
        let writer = server.token("writer", &rules.replace('\n', "\\n"));
        let reader = server.token("reader", &printed("jobs.md", "key_prefix"));
        Self { client: server.start_client(), server, writer, reader }
    }
}

impl Installation for Consul {
    const TTL: &str = "60s";

    fn urls(&self) -> Urls {
        let url = |agent: &ConsulAgent, token| format!("consul://:{token}@127.0.0.1:{}/prefix", agent.port());
        Urls {
            first_host: url(&self.client, &self.writer),
            second_host: url(&self.server, &self.writer),
            reader: url(&self.server, &self.reader),
        }
    }

    fn lose_first_host(&mut self) {
        self.client.leave();
        let sessions = format!("/v1/session/node/{}", self.client.node());
        eventually("its sessions have ended", || !self.server.ask("GET", &sessions, "").contains("ID"));
    }

    fn restart(&mut self) {
        self.server.restart();
    }
}

pub(super) struct Kubernetes(ApiServer);

impl Kubernetes {
    /// The user `app` has the role of `packaging/kubernetes/rbac.yaml`.
    pub(super) fn start() -> Self {
        let site = Self(ApiServer::start());
        site.0.kubectl(&printed("jobs.md", "create role reader").split(' ').collect::<Vec<_>>());
        site.0.kubectl(&["create", "rolebinding", "reader", "--role=reader", "--user=nobody"]);
        site.await_roles();
        site
    }

    fn await_roles(&self) {
        eventually("the roles apply", || self.0.try_kubectl(&["get", "leases", "--as=nobody"], "").is_ok());
    }
}

impl Installation for Kubernetes {
    const TTL: &str = "3m";

    fn urls(&self) -> Urls {
        Urls::new(self.0.url(), self.0.url_as("nobody"))
    }

    fn restart(&mut self) {
        self.0.kill9();
        self.0.restart();
        self.await_roles();
    }

    /// It tells its time only to the second, as `docs/reference/schedules.md` says.
    fn await_later_time(&self) {
        let later = clock::wall() + Duration::from_secs(2);
        eventually("the error of its clock has passed", || clock::wall() > later);
    }
}
