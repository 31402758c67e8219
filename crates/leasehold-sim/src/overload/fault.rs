//! Faults of a quorum's minority that never end. The majority must keep granting.

use std::rc::Rc;
use std::time::Duration;

use crate::backend::backends;
use crate::process::Process;
use crate::random::{ms, pick, secs};
use crate::{network, trace};

const FOREVER: Duration = secs(24 * 3600);

/// What is wrong with each node of the minority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It refuses connections.
    Dead,
    /// It does not run.
    Frozen,
    /// Its round trips take 70 or 200 ms longer, which is within the timeout.
    Slow,
    /// Only every other process can reach the node.
    Partitioned,
}

impl Fault {
    /// Strikes the largest minority of the nodes, chosen at random except for the `first`.
    pub(super) fn strike(self, first: usize, processes: &[Rc<Process>]) {
        let mut nodes = backends().to_vec();
        nodes.swap(0, first);
        fastrand::shuffle(&mut nodes[1..]);
        for server in nodes[..(nodes.len() - 1) / 2].iter().flat_map(|node| node.servers()) {
            trace!("{server:?} is {self:?} for good");
            match self {
                Self::Dead => network::take_down(server, FOREVER),
                Self::Frozen => server.pause(FOREVER),
                Self::Slow => {
                    let distance = pick(&[ms(35), ms(100)]);
                    for process in processes {
                        network::set_distance(process.machine, server, distance);
                    }
                }
                Self::Partitioned => {
                    for process in processes.iter().step_by(2) {
                        network::cut(process.machine, server, FOREVER);
                    }
                }
            }
        }
    }
}
