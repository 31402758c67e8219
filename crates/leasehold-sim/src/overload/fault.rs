//! Faults of a quorum's minority that never end. The majority must keep granting.

use std::rc::Rc;
use std::time::Duration;

use crate::backend::backends;
use crate::process::Process;
use crate::random::secs;
use crate::{network, trace};

const FOREVER: Duration = secs(24 * 3600);

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Dead,
    Frozen,
    /// Only every other process can reach the node.
    Partitioned,
}

impl Fault {
    /// Strikes the largest minority of the nodes, chosen at random.
    pub(super) fn strike(self, processes: &[Rc<Process>]) {
        let mut nodes = backends().to_vec();
        fastrand::shuffle(&mut nodes);
        for server in nodes[..(nodes.len() - 1) / 2].iter().flat_map(|node| node.servers()) {
            trace!("{server:?} is {self:?} for good");
            match self {
                Self::Dead => network::take_down(server, FOREVER),
                Self::Frozen => server.pause(FOREVER),
                Self::Partitioned => {
                    for process in processes.iter().step_by(2) {
                        network::cut(process.machine, server, FOREVER);
                    }
                }
            }
        }
    }
}
