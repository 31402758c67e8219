//! The steps of a client. Each may happen at any time or never, so a client can stall between any two.

use crate::setting::{Mutation, Setting};
use crate::state::{Claim, Message, Phase, Record, State};

/// The client's current or most recent claim.
pub fn claim<const C: usize, const N: usize>(state: &State<C, N>, client: usize) -> Claim {
    #[expect(clippy::cast_possible_truncation, reason = "a handful of clients")]
    Claim { client: client as u8, number: state.clients[client].number }
}

/// For how many more ticks the client believes that it holds a majority.
pub fn validity<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    state: &State<C, N>,
    client: usize,
) -> u8 {
    if state.clients[client].phase != Phase::Holding {
        return 0;
    }
    let mut left: Vec<u8> = trusted(state, client).map(|record| record.left).collect();
    let needed =
        if setting.lacks(Mutation::MajorityOfHeld) { left.len() / 2 + 1 } else { setting.majority() };
    left.sort_unstable();
    left.len().checked_sub(needed).map_or(0, |index| left[index])
}

fn trusted<const C: usize, const N: usize>(
    state: &State<C, N>,
    client: usize,
) -> impl Iterator<Item = Record> {
    state.sites.iter().filter_map(move |site| site.records[client]).filter(|record| record.left > 0)
}

/// Round 1: sends a new claim to all nodes. The ballot exceeds every token and ballot that the client has
/// seen, and is at least its wall clock.
pub fn begin<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    state: &mut State<C, N>,
    client: usize,
) {
    let me = &mut state.clients[client];
    me.phase = Phase::Trying;
    me.begun += 1;
    if !setting.lacks(Mutation::ClaimIdReused) || me.number == 0 {
        me.number += 1;
    }
    me.ballot = (me.seen + 1).max(setting.wall[client] + state.now * setting.tokens_per_tick);
    me.seen = me.ballot;
    submit(state, client, |_| true);
}

/// Round 2: a majority granted, but not all with the ballot as token. Resubmits the claim to those nodes,
/// with a ballot larger than all their tokens.
pub fn second_round<const C: usize, const N: usize>(state: &mut State<C, N>, client: usize) {
    let largest = state.sites.iter().filter_map(|site| site.records[client]).map(|record| record.token).max();
    let me = &mut state.clients[client];
    me.second_rounds += 1;
    me.ballot = largest.unwrap_or_default() + 1;
    me.seen = me.seen.max(me.ballot);
    submit(state, client, |record| record.is_some());
}

/// Whether the client can start a second round.
pub fn can_start_second_round<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    state: &State<C, N>,
    client: usize,
) -> bool {
    let me = &state.clients[client];
    me.phase == Phase::Trying
        && me.second_rounds < setting.second_rounds
        && trusted(state, client).count() >= setting.majority()
}

/// A leader resubmits its claim to all nodes with a new ballot, and queues on those that it lacks. A hand-off is like
/// a request without a ballot that arrives at any later time.
pub fn insist<const C: usize, const N: usize>(state: &mut State<C, N>, client: usize) {
    let ballot = state
        .sites
        .iter()
        .filter_map(|site| site.records[client])
        .fold(state.clients[client].ballot, |largest, record| largest.max(record.token))
        + 1;
    let me = &mut state.clients[client];
    me.second_rounds += 1;
    (me.ballot, me.seen) = (ballot, me.seen.max(ballot));
    submit(state, client, |_| true);
    let claim = claim(state, client);
    for site in state.sites.iter_mut().filter(|site| site.records[client].is_none()) {
        site.network.push(Message::Acquire { claim, ballot: 0, age: 0 });
    }
}

/// Clients may disagree about the queue node, so any grant can make a leader.
pub fn can_insist<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    state: &State<C, N>,
    client: usize,
) -> bool {
    setting.insists[client]
        && state.clients[client].second_rounds < setting.second_rounds
        && (1..setting.majority()).contains(&trusted(state, client).count())
}

fn submit<const C: usize, const N: usize>(
    state: &mut State<C, N>,
    client: usize,
    to: impl Fn(Option<Record>) -> bool,
) {
    let (claim, ballot) = (claim(state, client), state.clients[client].ballot);
    for site in state.sites.iter_mut().filter(|site| to(site.records[client])) {
        site.network.push(Message::Acquire { claim, ballot, age: 0 });
    }
}

/// Handles a reply. A client that is trying wins once a majority has valid grants with exactly its ballot.
/// For a holder, the reply is a late grant, top-up or renewal, and counts towards its lease.
pub fn on_reply<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    state: &mut State<C, N>,
    (client, site): (usize, usize),
    (token, left): (u8, u8),
) {
    let me = &mut state.clients[client];
    me.seen = me.seen.max(token);
    let trying = me.phase == Phase::Trying;
    let record = &mut state.sites[site].records[client];
    *record = Some(match *record {
        // While trying, a larger token replaces the record. While holding, every reply is a lower bound on
        // the lease.
        Some(known) if trying => known.max(Record { token, left }),
        Some(known) => Record { token, left: left.max(known.left) },
        None => Record { token, left },
    });
    if trying {
        win_or_wait(setting, state, client);
    }
}

fn win_or_wait<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    state: &mut State<C, N>,
    client: usize,
) {
    let ballot = state.clients[client].ballot;
    let largest_wins = setting.lacks(Mutation::LargestTokenWins);
    let count = trusted(state, client).filter(|record| largest_wins || record.token == ballot).count();
    if count < setting.majority() {
        return;
    }
    let largest = trusted(state, client).map(|record| record.token).max().unwrap_or(ballot);
    let token = if largest_wins { largest } else { ballot };
    let claim = claim(state, client);
    let stored = |hold: &crate::state::Hold| hold.claim == claim && hold.token == token;
    let holding = state.sites.iter().filter(|site| site.node.holder.as_ref().is_some_and(stored)).count();
    state.majority_broken |= holding < N / 2 + 1;
    state.order_broken |= token <= state.largest_won;
    state.largest_won = state.largest_won.max(token);
    state.clients[client].phase = Phase::Holding;
    state.clients[client].ballot = token;
}

/// Sends a renewal to every node that has granted the claim.
pub fn renew<const C: usize, const N: usize>(state: &mut State<C, N>, client: usize) {
    state.clients[client].renewals += 1;
    let claim = claim(state, client);
    for site in &mut state.sites {
        if let Some(Record { token, .. }) = site.records[client] {
            site.network.push(Message::Renew { claim, token, age: 0 });
        }
    }
}

/// Resubmits the claim, with its token, to a node that missed or lost the grant. It may queue there, as in [`insist`].
pub fn top_up<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    state: &mut State<C, N>,
    client: usize,
    site: usize,
) {
    state.clients[client].top_ups += 1;
    let (claim, ballot) = (claim(state, client), state.clients[client].ballot);
    let network = &mut state.sites[site].network;
    network.push(Message::Acquire { claim, ballot, age: 0 });
    if setting.insists[client] {
        network.push(Message::Acquire { claim, ballot: 0, age: 0 });
    }
}

/// Releases the claim after an unlock, loss or failure, on all nodes including those that never replied.
pub fn end<const C: usize, const N: usize>(setting: &Setting<C, N>, state: &mut State<C, N>, client: usize) {
    let claim = claim(state, client);
    let granted_only = setting.lacks(Mutation::ReleaseOnlyGranted);
    for site in &mut state.sites {
        if site.records[client].take().is_some() || !granted_only {
            site.network.push(Message::Release { claim });
        }
    }
    let me = &mut state.clients[client];
    me.phase = if me.phase == Phase::Trying { Phase::Failed } else { Phase::Idle };
    (me.ballot, me.second_rounds, me.renewals, me.top_ups) = (0, 0, 0, 0);
}
