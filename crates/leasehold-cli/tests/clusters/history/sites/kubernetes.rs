//! Three hosts with etcd, of which two have an API server. A failed server stays behind their Service.

use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::kubernetes::{ApiServer, ControlPlane};
use leasehold_chaos::network::{Host, Network, Service};
use leasehold_chaos::within;

use super::{SETTLE_TIMEOUT, Server, Topology};

pub(crate) struct Kubernetes(ControlPlane, Service);

impl Kubernetes {
    pub(crate) fn start(net: &Network, clients: &[Host]) -> Self {
        let (hosts, service) = (net.hosts("control", 3), net.service("kubernetes", clients));
        let plane = ControlPlane::start(&hosts, &hosts[..2]);
        service.route_to(&hosts[..2]);
        plane.servers[0].kubectl(&["create", "configmap", "plain"]);
        Self(plane, service)
    }
}

impl Topology for Kubernetes {
    fn url(&self, _: usize) -> String {
        self.0.url_via(self.1.ip())
    }

    fn plain_writes(&self, _: usize) -> Vec<String> {
        let patch = |server: &ApiServer| {
            format!(
                r#"curl -f --cacert {} -H 'Authorization: Bearer admin-token' -X PATCH \
                -H 'Content-Type: application/merge-patch+json' -d '{{"data":{{"pid":"'$$'"}}}}' \
                https://{}/api/v1/namespaces/default/configmaps/plain"#,
                server.ca_certificate().display(),
                server.address()
            )
        };
        self.0.servers.iter().map(patch).collect()
    }

    fn hosts(&self) -> Vec<Host> {
        self.0.etcd.members.iter().map(|member| member.host().clone()).collect()
    }

    /// A host with both etcd's leader and an API server.
    fn leader(&mut self) -> usize {
        if self.0.etcd.leader() == 2 {
            self.0.etcd.members[2].stop();
            self.0.etcd.members[2].restart();
            self.settle();
        }
        self.0.etcd.leader()
    }

    fn servers_on(&mut self, host: usize) -> Vec<&mut dyn Server> {
        let mut servers: Vec<&mut dyn Server> = vec![&mut self.0.etcd.members[host]];
        if let Some(server) = self.0.servers.get_mut(host) {
            servers.push(server);
        }
        servers
    }

    fn settle(&mut self) {
        within(SETTLE_TIMEOUT, "all servers are ready", || {
            self.0.etcd.members.iter().all(EtcdServer::is_healthy)
                && self.0.servers.iter().all(|it| it.try_kubectl(&["get", "--raw", "/readyz"], "").is_ok())
        });
    }
}
