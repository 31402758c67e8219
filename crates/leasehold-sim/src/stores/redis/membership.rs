//! Changes of one cluster node that leave its clients connected.

use super::server::Server;
use super::slots::{Health, View};

impl Server {
    /// `CLUSTER RESET`, and then `CLUSTER MEET` with a node of another cluster. It has no slots there.
    pub fn join_cluster_of(&self, node: &Self) {
        let view = node.view.borrow().clone();
        self.view.replace(view.map(|view| View { own: self.address, ..view }));
    }

    /// Makes it report its cluster as down, or as healthy.
    pub fn set_cluster_down(&self, is_down: bool) {
        self.set_health(if is_down { Health::Down } else { Health::Up });
    }
}
