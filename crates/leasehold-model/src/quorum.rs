//! The model: enabled steps, transitions, state reduction and invariants.

use stateright::{Model, Property};

use crate::setting::{Mutation, Setting};
use crate::state::{Claim, MAX_CLAIMS, Message, Phase, Site, State};
use crate::{client, node};

/// One transition. Clients and nodes are identified by their index in the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A client sends a new claim to all nodes.
    Begin(usize),
    /// A client resubmits its claim with a higher ballot.
    SecondRound(usize),
    /// A client without a majority keeps its grants, and asks all nodes again.
    Insist(usize),
    /// A client renews its lease.
    Renew(usize),
    /// `(client, node)`: the client resubmits its claim to a node without a valid grant.
    TopUp(usize, usize),
    /// A client gives up, unlocks, or is cancelled.
    End(usize),
    /// `(node, message)`: a message to or from the node arrives.
    Arrive(usize, usize),
    /// A lease expires early because the node's clock runs fast.
    Expire(usize),
    /// A node restarts without its data.
    Restart(usize),
    /// One tick passes everywhere.
    Tick,
}

/// The quorum protocol within the bounds of a [`Setting`].
#[derive(Clone, Debug)]
pub struct Quorum<const CLIENTS: usize, const NODES: usize> {
    setting: Setting<CLIENTS, NODES>,
    /// The permutations of interchangeable clients, for symmetry reduction.
    permutations: Vec<[u8; CLIENTS]>,
    nodes_alike: bool,
}

impl<const CLIENTS: usize, const NODES: usize> Quorum<CLIENTS, NODES> {
    /// Creates the model for `setting`.
    ///
    /// # Panics
    /// If a client is configured to make more than [`MAX_CLAIMS`] claims.
    pub fn new(setting: Setting<CLIENTS, NODES>) -> Self {
        assert!(setting.claims.iter().all(|&claims| usize::from(claims) <= MAX_CLAIMS), "too many claims");
        let alike = |a: usize, b: usize| {
            setting.claims[a] == setting.claims[b]
                && setting.wall[a] == setting.wall[b]
                && setting.insists[a] == setting.insists[b]
        };
        let mut permutations = Vec::new();
        collect_permutations(
            std::array::from_fn(|index| u8::try_from(index).unwrap_or(u8::MAX)),
            0,
            &mut permutations,
        );
        permutations.retain(|order| {
            let moved = order.iter().enumerate().filter(|&(index, &from)| index != usize::from(from));
            moved.clone().all(|(index, &from)| !setting.named && alike(index, usize::from(from)))
        });
        let nodes_alike = !setting.named && setting.time.iter().all(|time| *time == setting.time[0]);
        Self { setting, permutations, nodes_alike }
    }

    /// For how many more ticks each client believes that it holds the lock.
    pub fn beliefs(&self, state: &State<CLIENTS, NODES>) -> [u8; CLIENTS] {
        std::array::from_fn(|client| client::validity(&self.setting, state, client))
    }

    /// Applies a step. Returns `false` if the resulting state need not be explored.
    fn step(&self, state: &mut State<CLIENTS, NODES>, step: Step) -> bool {
        let setting = &self.setting;
        match step {
            Step::Begin(client) => client::begin(setting, state, client),
            Step::SecondRound(client) => client::second_round(state, client),
            Step::Insist(client) => client::insist(state, client),
            Step::Renew(client) => client::renew(state, client),
            Step::TopUp(client, site) => client::top_up(setting, state, client, site),
            Step::End(client) => client::end(setting, state, client),
            Step::Arrive(site, index) => return self.arrive(state, site, index),
            Step::Expire(site) => node::expire(setting, &mut state.sites[site].node),
            Step::Restart(site) => {
                state.restarts -= 1;
                node::restart_empty(setting, &mut state.sites[site].node);
            }
            Step::Tick => self.tick(state),
        }
        true
    }

    /// Delivers a message. A rejected message (busy, stale token) needs no successor state: anything possible
    /// afterwards is also possible while the message stays in flight forever.
    fn arrive(&self, state: &mut State<CLIENTS, NODES>, at: usize, index: usize) -> bool {
        let message = state.sites[at].network.remove(index);
        let current = state.is_current(message.claim());
        let site = &mut state.sites[at];
        let before = site.node.clone();
        let reply = match message {
            Message::Acquire { claim, ballot, age } => {
                let submitted = (claim, ballot, age);
                let time = self.setting.time[at] + state.now * self.setting.tokens_per_tick;
                node::acquire(&self.setting, &mut site.node, submitted, time, current)
            }
            Message::Renew { claim, token, age } => {
                node::renew(&self.setting, &mut site.node, (claim, token, age))
            }
            Message::Release { claim } => {
                node::release(&mut site.node, claim);
                None
            }
            Message::Granted { claim, token, left } => {
                if current {
                    client::on_reply(&self.setting, state, (claim.client.into(), at), (token, left));
                }
                return current;
            }
        };
        site.network.extend(reply);
        reply.is_some() || site.node != before
    }

    /// Advances global time. [`Step::Expire`] models clock drift.
    fn tick(&self, state: &mut State<CLIENTS, NODES>) {
        let max_age = self.setting.max_age();
        state.now += u8::from(self.setting.horizon.is_some());
        for site in &mut state.sites {
            site.node.down = site.node.down.saturating_sub(1);
            if let Some(hold) = &mut site.node.holder {
                hold.left -= 1;
                if hold.left == 0 {
                    node::expire(&self.setting, &mut site.node);
                }
            }
            for message in &mut site.network {
                match message {
                    Message::Acquire { age, .. } | Message::Renew { age, .. } => {
                        *age = (*age + 1).min(max_age);
                    }
                    Message::Granted { left, .. } if !self.setting.lacks(Mutation::CountedFromReply) => {
                        *left = left.saturating_sub(1);
                    }
                    Message::Granted { .. } | Message::Release { .. } => {}
                }
            }
            for record in site.records.iter_mut().flatten() {
                record.left = record.left.saturating_sub(1);
            }
        }
        self.age_abandoned_claims(state);
        self.end_expired_holds(state);
    }

    /// Expiry is final: the client releases the lock and ignores further replies. A stalled client checks its
    /// clock before doing anything else, so it notices too.
    fn end_expired_holds(&self, state: &mut State<CLIENTS, NODES>) {
        if self.setting.lacks(Mutation::TopUpAfterExpiry) || self.setting.lacks(Mutation::ExpiryNotFinal) {
            return;
        }
        for client in 0..CLIENTS {
            if state.clients[client].phase == Phase::Holding
                && client::validity(&self.setting, state, client) == 0
            {
                client::end(&self.setting, state, client);
            }
        }
    }

    fn age_abandoned_claims(&self, state: &mut State<CLIENTS, NODES>) {
        let Some(bound) = self.setting.free_within else { return };
        for client in 0..CLIENTS {
            for number in 1..=state.clients[client].number {
                let claim = Claim { number, ..client::claim(state, client) };
                if !state.is_current(claim) {
                    let age = &mut state.clients[client].abandoned_for[usize::from(number) - 1];
                    *age = (*age + 1).min(bound);
                }
            }
        }
    }

    fn client_steps(&self, state: &State<CLIENTS, NODES>, at: usize, steps: &mut Vec<Step>) {
        let (setting, me) = (&self.setting, &state.clients[at]);
        match me.phase {
            Phase::Idle | Phase::Failed if me.begun < setting.claims[at] => steps.push(Step::Begin(at)),
            Phase::Idle | Phase::Failed => {}
            Phase::Trying => {
                steps.push(Step::End(at));
                if client::can_start_second_round(setting, state, at) {
                    steps.push(Step::SecondRound(at));
                }
                if client::can_insist(setting, state, at) {
                    steps.push(Step::Insist(at));
                }
                if setting.retry_missing {
                    self.top_ups(state, at, steps);
                }
            }
            Phase::Holding => {
                steps.push(Step::End(at));
                let valid = client::validity(setting, state, at) > 0;
                if !valid && !setting.lacks(Mutation::TopUpAfterExpiry) {
                    return;
                }
                if me.renewals < setting.renewals {
                    steps.push(Step::Renew(at));
                }
                self.top_ups(state, at, steps);
            }
        }
    }

    fn top_ups(&self, state: &State<CLIENTS, NODES>, at: usize, steps: &mut Vec<Step>) {
        if state.clients[at].top_ups < self.setting.top_ups {
            let missed = |site: &Site<CLIENTS>| site.records[at].is_none_or(|record| record.left == 0);
            let missing = (0..NODES).filter(|&site| missed(&state.sites[site]));
            steps.extend(missing.map(|site| Step::TopUp(at, site)));
        }
    }

    fn node_steps(&self, state: &State<CLIENTS, NODES>, at: usize, steps: &mut Vec<Step>) {
        let site = &state.sites[at];
        for (index, message) in site.network.iter().enumerate() {
            let duplicate = index > 0 && site.network[index - 1] == *message;
            let served = site.node.down == 0 || matches!(message, Message::Granted { .. });
            if served && !duplicate {
                steps.push(Step::Arrive(at, index));
            }
        }
        if site.node.holder.is_some_and(|hold| hold.left <= self.setting.drift) {
            steps.push(Step::Expire(at));
        }
        if state.restarts > 0 {
            steps.push(Step::Restart(at));
        }
    }

    /// Drops data that can no longer have an effect, and picks one representative of symmetric states.
    fn canonicalize(&self, mut state: State<CLIENTS, NODES>) -> State<CLIENTS, NODES> {
        for at in 0..NODES {
            self.drop_spent(&mut state, at);
        }
        self.forget_ages(&mut state);
        let best = self.permutations.iter().map(|order| permute(&state.clients, order)).min();
        let ties = self.permutations.iter().filter(|order| Some(permute(&state.clients, order)) == best);
        ties.map(|order| self.renamed(&state, order)).min().unwrap_or(state)
    }

    fn drop_spent(&self, state: &mut State<CLIENTS, NODES>, at: usize) {
        let setting = &self.setting;
        let tombstones = !setting.lacks(Mutation::NoTombstones) && !setting.lacks(Mutation::ClaimIdReused);
        let mut network = std::mem::take(&mut state.sites[at].network);
        self.forget_expired(state, at);
        let site = &state.sites[at];
        network.retain(|message| match *message {
            Message::Granted { claim, left, .. } => {
                state.is_current(claim) && (left > 0 || self.may_renew(state, claim.client.into()))
            }
            Message::Acquire { claim, age, .. } => {
                !(tombstones && site.node.released.contains(&claim))
                    && setting.message_life.is_none_or(|life| age <= life)
            }
            Message::Renew { .. } | Message::Release { .. } => true,
        });
        let held = |claim| site.node.is_held_by(claim);
        let submitted = |network: &[Message], claim: Claim| {
            network
                .iter()
                .any(|message| matches!(message, Message::Acquire { .. }) && message.claim() == claim)
        };
        let creates = setting.lacks(Mutation::RenewalCreates);
        let before = network.clone();
        network.retain(|message| match *message {
            Message::Renew { claim, .. } => creates || held(claim) || submitted(&before, claim),
            _ => true,
        });
        let requested =
            |claim| network.iter().any(|message| is_request(*message) && message.claim() == claim);
        let again = setting.lacks(Mutation::ClaimIdReused);
        let matters = |claim| again || held(claim) || requested(claim);
        let mut released = site.node.released.clone();
        released.retain(|claim| matters(*claim));
        let mut kept = network.clone();
        kept.retain(|message| !matches!(message, Message::Release { claim } if !matters(*claim)));
        state.sites[at].node.released = released;
        state.sites[at].network = kept;
    }

    /// Drops expired records, which only matter to a holder that can renew.
    fn forget_expired(&self, state: &mut State<CLIENTS, NODES>, at: usize) {
        for client in 0..CLIENTS {
            let expired = state.sites[at].records[client].is_some_and(|record| record.left == 0);
            if expired && !self.may_renew(state, client) {
                state.sites[at].records[client] = None;
            }
            let me = &mut state.clients[client];
            if me.begun == self.setting.claims[client] {
                // The client will not begin another claim.
                me.seen = 0;
            }
        }
    }

    fn may_renew(&self, state: &State<CLIENTS, NODES>, client: usize) -> bool {
        let me = &state.clients[client];
        me.phase == Phase::Holding && self.setting.renewals > 0
    }

    /// Resets the age of claims that no node holds or can still receive.
    fn forget_ages(&self, state: &mut State<CLIENTS, NODES>) {
        if self.setting.free_within.is_none() {
            return;
        }
        for client in 0..CLIENTS {
            for number in 1..=state.clients[client].number {
                let claim = Claim { number, ..client::claim(state, client) };
                let there = |site: &Site<CLIENTS>| {
                    site.node.is_held_by(claim)
                        || site.network.iter().any(|message| is_request(*message) && message.claim() == claim)
                };
                if !state.sites.iter().any(there) {
                    state.clients[client].abandoned_for[usize::from(number) - 1] = 0;
                }
            }
        }
    }

    fn renamed(&self, state: &State<CLIENTS, NODES>, order: &[u8; CLIENTS]) -> State<CLIENTS, NODES> {
        let mut renamed = state.clone();
        let mut index_of = [0_u8; CLIENTS];
        for (index, from) in (0_u8..).zip(order) {
            index_of[usize::from(*from)] = index;
        }
        renamed.clients = permute(&state.clients, order);
        for site in &mut renamed.sites {
            site.records = permute(&site.records, order);
            let holder = site.node.holder.iter_mut().map(|hold| &mut hold.claim);
            let claims = holder.chain(&mut site.node.released);
            for claim in claims.chain(site.network.iter_mut().map(Message::claim_mut)) {
                claim.client = index_of[usize::from(claim.client)];
            }
            site.node.released.sort_unstable();
            site.network.sort_unstable();
        }
        if self.nodes_alike {
            renamed.sites.sort_unstable();
        }
        renamed
    }

    /// Whether a client has renewed and still holds the lock, although another claim took one of its nodes.
    fn renewed_despite_lost_node(&self, state: &State<CLIENTS, NODES>) -> bool {
        let beliefs = self.beliefs(state);
        (0..CLIENTS).any(|at| {
            let lost = |site: &Site<CLIENTS>| {
                site.records[at].is_some()
                    && site.node.holder.is_some_and(|hold| usize::from(hold.claim.client) != at)
            };
            // The original grant on that node has expired, so only a renewal leads here.
            beliefs[at] > 0 && state.clients[at].renewals > 0 && state.sites.iter().any(lost)
        })
    }

    fn trusts_all_nodes(state: &State<CLIENTS, NODES>, client: usize) -> bool {
        state.sites.iter().all(|site| site.records[client].is_some_and(|record| record.left > 0))
    }

    fn one_holder(&self, state: &State<CLIENTS, NODES>) -> bool {
        self.beliefs(state).iter().filter(|left| **left > 0).count() <= 1
    }

    /// Tokens grow from win to win, and a client that believes it holds the lock has the largest.
    fn token_order(&self, state: &State<CLIENTS, NODES>) -> bool {
        let beliefs = self.beliefs(state);
        let stale = |at: usize| beliefs[at] > 0 && state.clients[at].ballot < state.largest_won;
        !state.order_broken && !(0..CLIENTS).any(stale)
    }

    /// An abandoned claim is held only where its release is still in flight, or for less than `free_within`.
    fn no_orphan(&self, state: &State<CLIENTS, NODES>) -> bool {
        state.sites.iter().all(|site| {
            let Some(hold) = site.node.holder.filter(|hold| !state.is_current(hold.claim)) else {
                return true;
            };
            let age = state.clients[usize::from(hold.claim.client)].abandoned_for
                [usize::from(hold.claim.number) - 1];
            match self.setting.free_within {
                Some(bound) => age < bound,
                None => site.network.contains(&Message::Release { claim: hold.claim }),
            }
        })
    }
}

impl<const CLIENTS: usize, const NODES: usize> Model for Quorum<CLIENTS, NODES> {
    type State = State<CLIENTS, NODES>;
    type Action = Step;

    fn init_states(&self) -> Vec<Self::State> {
        vec![State::new(self.setting.restarts)]
    }

    fn actions(&self, state: &Self::State, steps: &mut Vec<Step>) {
        for client in 0..CLIENTS {
            self.client_steps(state, client, steps);
        }
        for site in 0..NODES {
            self.node_steps(state, site, steps);
        }
        if self.setting.horizon.is_none_or(|horizon| state.now < horizon) {
            steps.push(Step::Tick);
        }
    }

    fn next_state(&self, last: &Self::State, step: Step) -> Option<Self::State> {
        let mut state = last.clone();
        if !self.step(&mut state, step) {
            return None;
        }
        let state = self.canonicalize(state);
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one_holder", Self::one_holder),
            Property::always("token_order", Self::token_order),
            Property::always("token_on_majority", |_, state: &Self::State| !state.majority_broken),
            Property::always("no_orphan", Self::no_orphan),
            Property::sometimes("won in one round", |_, state: &Self::State| {
                state.clients.iter().any(|me| me.phase == Phase::Holding && me.second_rounds == 0)
            }),
            Property::sometimes("won by a second round", |_, state: &Self::State| {
                state.clients.iter().any(|me| me.phase == Phase::Holding && me.second_rounds > 0)
            }),
            Property::sometimes("a claim failed", |_, state: &Self::State| {
                state.clients.iter().any(|me| me.phase == Phase::Failed)
            }),
            Property::sometimes("split vote", |_, state: &Self::State| {
                let held = |claim| move |site: &&Site<CLIENTS>| site.node.is_held_by(claim);
                (0..CLIENTS).all(|at| {
                    let claim = client::claim(state, at);
                    state.is_current(claim) && {
                        let others = state.sites.iter().filter(|site| site.node.holder.is_some());
                        others.count() - state.sites.iter().filter(held(claim)).count() >= NODES.div_ceil(2)
                    }
                })
            }),
            Property::sometimes("granted after the claim was abandoned", |_, state: &Self::State| {
                state.sites.iter().any(|site| site.node.holder.is_some_and(|hold| hold.late))
            }),
            Property::sometimes("a late grant belongs to the hold", |_, state: &Self::State| {
                (0..CLIENTS)
                    .any(|at| state.clients[at].phase == Phase::Holding && Self::trusts_all_nodes(state, at))
            }),
            Property::sometimes(
                "renewed while another claim has one of its nodes",
                Self::renewed_despite_lost_node,
            ),
            Property::sometimes("topped up", |model, state: &Self::State| {
                let beliefs = model.beliefs(state);
                (0..CLIENTS).any(|at| {
                    let filled = Self::trusts_all_nodes(state, at);
                    beliefs[at] > 0 && state.clients[at].top_ups > 0 && filled
                })
            }),
        ]
    }
}

fn is_request(message: Message) -> bool {
    matches!(message, Message::Acquire { .. } | Message::Renew { .. })
}

fn permute<T: Clone, const C: usize>(items: &[T; C], order: &[u8; C]) -> [T; C] {
    std::array::from_fn(|index| items[usize::from(order[index])].clone())
}

/// Collects all permutations of `order` that keep its `first` leading elements.
fn collect_permutations<const C: usize>(order: [u8; C], first: usize, found: &mut Vec<[u8; C]>) {
    if first == C {
        found.push(order);
        return;
    }
    for index in first..C {
        let mut next = order;
        next.swap(first, index);
        collect_permutations(next, first + 1, found);
    }
}
