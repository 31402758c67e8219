//! The faults, and the order that a seed gives them.

use fastrand::Rng;

/// The number of client processes.
pub(crate) const CLIENTS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Client(ClientFault),
    Server(ServerFault),
    Network(NetworkFault, Scope),
    /// Half of the clients move to the next stage of a ring.
    NextStage,
}

/// What happens to a process while it holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientFault {
    Kill,
    Freeze,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerFault {
    Kill,
    Freeze,
    /// The leader or master is replaced in good order.
    StepDown,
    /// Locks vanish.
    LoseData,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetworkFault {
    /// Nothing flows. What was sent arrives afterwards.
    Partition,
    /// Connections are closed, and new ones refused.
    Reset,
    SlowReplies,
    /// Requests run, but their connections close before the reply.
    LostReplies,
    /// Requests are held up, and run after their clients have moved on.
    LateRequests,
}

/// The links that a network fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// From half of the clients to all servers.
    Clients,
    /// From all clients to a minority of the servers.
    Servers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) fault: Fault,
    /// Chooses the victim.
    pub(crate) pick: usize,
    /// The least duration, in percent of the TTL.
    pub(crate) percent: u32,
    /// Whether the fault also lasts until the callers that it spares have been served.
    pub(crate) is_outlasted: bool,
    /// What happens to a client at the same time.
    pub(crate) beside: Option<ClientFault>,
}

/// What a store has to bear.
pub(crate) struct Faults {
    pub(crate) all: Vec<Fault>,
    /// Those of a short run.
    pub(crate) few: Vec<Fault>,
}

impl Faults {
    /// The client faults, these server faults, and every network fault in each scope.
    pub(crate) fn new(servers: &[ServerFault], scopes: &[Scope], few: &[Fault]) -> Self {
        use NetworkFault::{LateRequests, LostReplies, Partition, Reset, SlowReplies};
        let network = [Partition, Reset, SlowReplies, LostReplies, LateRequests];
        let network = scopes.iter().flat_map(|scope| network.map(|fault| Fault::Network(fault, *scope)));
        let clients = [ClientFault::Kill, ClientFault::Freeze].map(Fault::Client);
        let all = clients.into_iter().chain(servers.iter().copied().map(Fault::Server)).chain(network);
        Self { all: all.collect(), few: few.into() }
    }
}

/// The first round shows each fault alone and to its end. Later rounds also have brief and double faults.
/// Zero rounds are a short run.
pub(crate) fn steps(rng: &mut Rng, faults: &Faults, rounds: u64) -> Vec<Step> {
    let mut steps = Vec::new();
    for round in 0..rounds.max(1) {
        let mut faults = if rounds == 0 { &faults.few } else { &faults.all }.clone();
        rng.shuffle(&mut faults);
        for fault in faults {
            let may_double = round > 0 && matches!(fault, Fault::Server(_) | Fault::Network(..));
            let beside = [Some(ClientFault::Kill), Some(ClientFault::Freeze), None, None][rng.usize(..4)];
            steps.push(Step {
                fault,
                pick: rng.usize(..60),
                percent: rng.u32(..if round == 0 { 50 } else { 150 }),
                is_outlasted: round == 0 || rng.bool(),
                beside: beside.filter(|_| may_double),
            });
        }
    }
    steps
}

#[test]
fn seed_decides_the_schedule_and_every_round_has_every_fault() {
    let faults = Faults::new(&[ServerFault::Kill], &[Scope::Clients], &[]);
    let of = |seed| steps(&mut Rng::with_seed(seed), &faults, 3);
    assert_eq!(of(1), of(1));
    assert_ne!(of(1), of(2));
    for round in of(1).chunks(faults.all.len()) {
        assert!(faults.all.iter().all(|fault| round.iter().any(|step| step.fault == *fault)));
    }
}
