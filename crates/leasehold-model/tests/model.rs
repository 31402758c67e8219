//! Exhaustive checks of the quorum protocol, intact and with single rules removed.
//!
//! `cargo test -p leasehold-model -F explore -- --nocapture` prints the number of states for each setting.
//! The crate's `README.md` explains the settings and their limits.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::BTreeSet;

use leasehold_model::{Mutation, Quorum, Setting};
use stateright::{Checker, HasDiscoveries, Model};

/// Bounds time and memory. The largest setting stays below this.
const MAX_STATES: usize = 12_000_000;

const INVARIANTS: [&str; 4] = ["one_holder", "token_order", "token_on_majority", "no_orphan"];
const ONE_ROUND: &str = "won in one round";
const SECOND_ROUND: &str = "won by a second round";
const FAILED: &str = "a claim failed";
const SPLIT: &str = "split vote";
const LATE: &str = "granted after the claim was abandoned";
const LATE_KEPT: &str = "a late grant belongs to the hold";
const RENEWED: &str = "renewed while another claim has one of its nodes";
const TOPPED_UP: &str = "topped up";

type Found = BTreeSet<&'static str>;

fn search<const C: usize, const N: usize>(
    setting: Setting<C, N>,
    until: HasDiscoveries,
) -> impl Checker<Quorum<C, N>> {
    let checker = Quorum::new(setting).checker().threads(2);
    checker.finish_when(until).target_state_count(MAX_STATES).spawn_bfs().join()
}

/// Explores all states. Returns the properties with an example (`sometimes`) or counterexample (`always`).
fn explore<const C: usize, const N: usize>(what: &str, setting: Setting<C, N>) -> Found {
    let checker = search(setting, HasDiscoveries::All);
    println!(
        "{what}: {} states, {} transitions, depth {}",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth()
    );
    assert!(checker.state_count() < MAX_STATES, "{what}: the search is incomplete");
    checker.discoveries().into_keys().collect()
}

/// Asserts that all invariants hold and that each situation in `reached` occurs.
fn holds<const C: usize, const N: usize>(what: &str, setting: Setting<C, N>, reached: &[&str]) {
    let found = explore(what, setting);
    let broken: Vec<_> = INVARIANTS.iter().filter(|name| found.contains(*name)).collect();
    assert!(broken.is_empty(), "{what}: there is a counterexample to {broken:?}");
    for situation in reached {
        assert!(found.contains(situation), "{what}: never reached: {situation}");
    }
}

/// Asserts that some state violates `invariant`.
fn breaks<const C: usize, const N: usize>(what: &str, setting: Setting<C, N>, invariant: &'static str) {
    assert!(INVARIANTS.contains(&invariant));
    let checker = search(setting, HasDiscoveries::AnyOf(BTreeSet::from([invariant])));
    let counterexample = checker.discovery(invariant);
    let steps = counterexample.map(|path| path.into_actions().len());
    println!("{what}: {invariant} broken in {steps:?} steps, {} states seen", checker.unique_state_count());
    assert!(steps.is_some(), "{what}: no counterexample to {invariant} was found");
}

/// Two clients with one claim each, three nodes, and messages that arrive at any time or never.
fn plain() -> Setting<2, 3> {
    Setting::new()
}

fn renewed() -> Setting<2, 3> {
    Setting { renewals: 1, ..plain() }
}

/// One client has a second claim; messages arrive in the tick in which they were sent, or never.
fn in_sequence() -> Setting<2, 3> {
    Setting { claims: [2, 1], ttl: 2, drift: 0, message_life: Some(0), ..plain() }
}

#[test]
fn invariants_hold_for_any_message_order() {
    holds("two clients", plain(), &[ONE_ROUND, SECOND_ROUND, FAILED, LATE, LATE_KEPT]);
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn renewal_survives_losing_a_node_of_the_original_majority() {
    holds("renewal", renewed(), &[ONE_ROUND, SECOND_ROUND, FAILED, LATE, LATE_KEPT, RENEWED]);
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn topping_up_a_missed_node_is_safe() {
    let setting = Setting { top_ups: 1, message_life: Some(1), ..renewed() };
    holds("renewal and top-up", setting, &[SECOND_ROUND, FAILED, LATE, RENEWED, TOPPED_UP]);
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn keeping_grants_while_retrying_missing_nodes_is_safe() {
    let setting = Setting { top_ups: 1, retry_missing: true, drift: 0, message_life: Some(0), ..plain() };
    holds("asking again", setting, &[SECOND_ROUND, FAILED, TOPPED_UP]);
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn leader_that_queues_on_the_missing_nodes_is_safe() {
    let setting = Setting { insists: [true, false], ttl: 2, drift: 0, message_life: Some(0), ..plain() };
    holds("insisting", setting, &[SECOND_ROUND, FAILED]);
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn holder_that_queues_on_a_missing_node_is_safe() {
    let setting = Setting { insists: [true, false], top_ups: 1, message_life: Some(1), ..renewed() };
    let setting = Setting { second_rounds: 0, ..setting };
    for wall in [[0, 5], [5, 0]] {
        holds("queued top-up", Setting { wall, ..setting }, &[FAILED, RENEWED, TOPPED_UP]);
    }
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn tokens_grow_over_several_claims() {
    holds("three claims of two clients", in_sequence(), &[ONE_ROUND, SECOND_ROUND, FAILED, LATE_KEPT]);
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn three_clients_split_the_nodes_and_recover() {
    let setting = Setting { ttl: 2, drift: 0, message_life: Some(0), ..Setting::<3, 3>::new() };
    holds("three clients", setting, &[ONE_ROUND, SECOND_ROUND, FAILED, SPLIT]);
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn four_nodes_split_two_and_two_and_recover() {
    let setting = Setting { ttl: 2, drift: 0, ..Setting::<2, 4>::new() };
    holds("four nodes", setting, &[ONE_ROUND, SECOND_ROUND, FAILED, SPLIT, LATE, LATE_KEPT]);
}

#[test]
fn tokens_grow_despite_large_clock_skew() {
    // One client and the third node are further ahead than the other two nodes accept.
    let setting = Setting { wall: [0, 3], time: [0, 0, 4], ahead: 2, message_life: Some(0), ..plain() };
    holds("clocks apart", setting, &[ONE_ROUND, SECOND_ROUND, FAILED]);
}

#[test]
fn restart_with_data_loss_allows_two_holders() {
    breaks("restart without data", Setting { restarts: 1, ..plain() }, "one_holder");
}

#[test]
fn restart_delay_shorter_than_a_lease_allows_two_holders() {
    breaks("delay too short", Setting { restarts: 1, restart_delay: 1, ..plain() }, "one_holder");
}

/// The delay is a TTL by the node's own clock, which may run fast by the drift.
fn delayed() -> Setting<2, 3> {
    Setting { restarts: 1, restart_delay: 2, ..plain() }
}

#[test]
fn restart_delay_of_one_lease_keeps_exclusion_but_not_token_order() {
    let found = explore("delay of a TTL", Setting { message_life: Some(1), ..delayed() });
    assert!(!found.contains("one_holder"), "two holders");
    assert!(found.contains("token_order"), "token order holds, contrary to README.md");
}

#[test]
fn restart_delay_keeps_token_order_with_accurate_clocks() {
    let setting = Setting { tokens_per_tick: 8, horizon: Some(6), message_life: Some(0), ..delayed() };
    let found = explore("delay of a TTL, accurate clocks", setting);
    assert!(!found.contains("one_holder") && !found.contains("token_order"), "{found:?}");
    assert!(
        found.contains(ONE_ROUND) && found.contains("token_on_majority"),
        "a win over a restart: {found:?}"
    );
}

#[test]
fn drift_must_be_subtracted() {
    breaks("no drift", plain().without(Mutation::NoDrift), "one_holder");
}

#[test]
fn lease_must_count_from_before_the_request() {
    let setting = Setting { second_rounds: 0, wall: [0, 5], message_life: Some(1), ..plain() };
    breaks("from the reply", setting.without(Mutation::CountedFromReply), "one_holder");
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn resubmitted_claim_must_count_only_its_remaining_lease() {
    // The second client's token forces the first into a second round. The third wins in one round.
    let setting = Setting { wall: [0, 3, 9], message_life: Some(0), ..Setting::<3, 3>::new() };
    breaks("whole TTL each time", setting.without(Mutation::WholeTtlEachTime), "one_holder");
}

#[test]
fn second_round_is_needed_for_token_order() {
    breaks("largest token", in_sequence().without(Mutation::LargestTokenWins), "token_order");
    breaks("largest token", plain().without(Mutation::LargestTokenWins), "token_on_majority");
}

#[test]
fn ballot_must_exceed_the_fence() {
    breaks("equal ballots", plain().without(Mutation::EqualBallotAccepted), "token_order");
}

#[test]
fn fence_must_outlive_the_hold() {
    breaks("no fence", plain().without(Mutation::NoFence), "token_order");
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn majority_of_the_nodes_still_held_is_not_enough() {
    breaks("majority of the held", renewed().without(Mutation::MajorityOfHeld), "one_holder");
}

#[test]
fn half_of_the_nodes_is_not_enough() {
    breaks("half", Setting::<2, 4>::new().without(Mutation::HalfIsEnough), "one_holder");
}

#[test]
fn top_up_after_expiry_revives_an_old_token() {
    let setting = Setting { ttl: 2, drift: 0, second_rounds: 0, wall: [0, 5], top_ups: 2, ..plain() };
    let setting = Setting { message_life: Some(0), ..setting };
    breaks("top-up after expiry", setting.without(Mutation::TopUpAfterExpiry), "token_order");
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn reply_after_expiry_must_not_revive_the_lock() {
    let setting = Setting { drift: 0, second_rounds: 0, wall: [0, 5], top_ups: 1, ..renewed() };
    let setting = Setting { message_life: Some(1), ..setting };
    breaks("expiry not final", setting.without(Mutation::ExpiryNotFinal), "token_order");
}

#[test]
fn tombstones_are_needed_to_reject_late_requests() {
    breaks("no tombstones", plain().without(Mutation::NoTombstones), "no_orphan");
}

#[test]
fn failed_claim_must_be_released_on_silent_nodes_too() {
    breaks("release where granted", plain().without(Mutation::ReleaseOnlyGranted), "no_orphan");
}

#[test]
fn renewal_must_not_create_a_hold() {
    breaks("renewal creates", renewed().without(Mutation::RenewalCreates), "no_orphan");
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn failed_claim_id_must_not_be_reused() {
    let setting = Setting { second_rounds: 0, wall: [0, 5], ..in_sequence() };
    breaks("claim used again", setting.without(Mutation::ClaimIdReused), "one_holder");
}

#[test]
fn claim_with_a_lost_release_expires_one_ttl_after_its_last_request() {
    let ttl = plain().ttl;
    // The release is lost and the request arrives a tick after the claim failed, so one TTL is not enough.
    breaks("free within a TTL", Setting { free_within: Some(ttl), ..plain() }, "no_orphan");
    let setting = Setting { free_within: Some(ttl + 1), message_life: Some(1), ..plain() };
    holds("free within a TTL and a message's life", setting, &[FAILED, LATE]);
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn second_round_cannot_win_without_raising_tokens() {
    // Safe but useless. `tokens_grow_over_several_claims` checks the same setting with raising.
    let found = explore("no raise", in_sequence().without(Mutation::NoRaise));
    assert!(INVARIANTS.iter().all(|name| !found.contains(name)) && found.contains(ONE_ROUND), "{found:?}");
    assert!(!found.contains(SECOND_ROUND), "{found:?}");
}

#[test]
#[ignore = "millions of states: scripts/test long"]
fn no_invariant_depends_on_the_token_in_a_renewal() {
    let found = explore("renewal without token", renewed().without(Mutation::RenewalWithoutToken));
    assert!(INVARIANTS.iter().all(|name| !found.contains(name)), "{found:?}");
}
