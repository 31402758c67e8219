//! A group's keys: their expiry, their loss, and the memory and permissions they need.

use leasehold::admin::Severity;
use leasehold::store::{Held, Mode};
use leasehold::{ErrorKind, FencingToken, Released};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::errors::documented_acl;
use crate::support::faults::ms;
use crate::support::modes_client::{Client, LONG, ONE_OF_TWO, assert_nothing_left};
use crate::support::redis::{acquire_free, assert_all_keys_expire, has_key, side_key};

fn start() -> (RedisServer, Client) {
    let server = RedisServer::start();
    let client = Client::new(&server.url());
    (server, client)
}

#[test]
fn key_expires_with_the_longest_lease() {
    let (server, client) = start();
    let leases_left = || server.cli(&["PTTL", "a"]).parse::<u64>().unwrap().saturating_add(LONG / 2) / LONG;
    let [mut short, long, medium] = [1, 3, 2].map(|leases| client.hold(Mode::Shared, leases * LONG));
    assert_all_keys_expire(&server);
    assert!(client.renews(&short));
    assert_eq!(leases_left(), 3);
    client.release(&long);
    assert_eq!(leases_left(), 2);
    short.extend = Some(ms(4 * LONG));
    assert!(client.renews(&short));
    assert_eq!(leases_left(), 4);
    client.release(&medium);
    assert_eq!(leases_left(), 4);
    assert_eq!(server.cli(&["SET", "a", "another library", "NX"]), "");
    client.release(&short);
    assert_nothing_left(&server);
}

#[test]
fn writer_enters_when_the_longest_remaining_lease_expires() {
    let (server, client) = start();
    let [long, short] = [LONG, 4_000].map(|ttl| client.hold(Mode::Shared, ttl));
    let writer = client.enqueue(Mode::Exclusive);
    client.release(&long);
    let writer = client.admitted(&writer);
    assert!(writer.token > short.token && !client.renews(&short));
    client.release(&writer);
    eventually("the group's keys expire", || {
        !["members", "leases"].iter().any(|kind| has_key(&server, &side_key("a", kind)))
    });
    assert_nothing_left(&server);
}

#[test]
fn members_are_lost_when_the_key_passes_to_a_writer_or_a_new_group() {
    for modes in [&[Mode::Exclusive][..], &[Mode::Shared], &[Mode::Shared; 2], &[ONE_OF_TWO; 2]] {
        let (server, client) = start();
        let old = [Mode::Shared; 2].map(|mode| client.hold(mode, LONG));
        server.cli(&["DEL", "a"]);
        assert!(!client.renews(&old[0]));
        let new: Vec<_> = modes.iter().map(|mode| client.hold(*mode, LONG)).collect();
        for held in &old {
            assert!(!client.renews(held), "{modes:?}");
            assert_eq!(block_on(client.store.release(held)).unwrap(), Released::HeldByOther);
        }
        assert_eq!(client.holder_count(), new.len());
        assert!(new.iter().all(|held| client.renews(held)));
    }
}

#[test]
fn group_that_lost_a_side_key_admits_nobody() {
    for kind in ["members", "leases"] {
        let (server, client) = start();
        let [held, _] = [ONE_OF_TWO; 2].map(|mode| client.hold(mode, LONG));
        let key = side_key("a", kind);
        for damage in [&["DEL", &key][..], &["SET", &key, "x"]] {
            server.cli(damage);
            assert!(!client.renews(&held), "{damage:?}");
            assert_eq!(block_on(client.store.release(&held)).unwrap(), Released::HeldByOther);
            assert!([ONE_OF_TWO, Mode::Shared, Mode::Exclusive].iter().all(|mode| client.is_busy(*mode)));
            assert_eq!(client.view().holder.unwrap().id, None);
        }
        let waiters = [ONE_OF_TWO; 2].map(|mode| client.enqueue(mode));
        server.cli(&["PEXPIRE", "a", "1"]);
        for held in waiters.map(|claim| client.admitted(&claim)) {
            client.release(&held);
        }
        assert_nothing_left(&server);
    }
}

#[test]
fn large_claim_reuses_the_permits_of_many_expired_holders() {
    let (server, client) = start();
    let permits = |count| Mode::Permit { count, of: 251 };
    client.hold(permits(1), LONG);
    for _ in 0..250 {
        client.hold(permits(1), 6_000);
    }
    eventually("the short leases expire", || client.holder_count() == 1);
    client.hold(permits(250), LONG);
    assert!(client.is_busy(permits(1)));
    assert_eq!(server.cli(&["HLEN", &side_key("a", "members")]), "3", "two members and the summary");
}

#[test]
fn expired_member_that_rejoins_is_counted_once() {
    let (_server, client) = start();
    client.hold(ONE_OF_TWO, LONG);
    let mut claim = client.claim(ONE_OF_TWO, 6_000);
    let expired = block_on(acquire_free(&*client.store, &claim));
    eventually("the short lease expires", || client.holder_count() == 1);
    assert!(!client.renews(&expired));
    claim.ttl = ms(LONG);
    let held = block_on(acquire_free(&*client.store, &claim));
    assert!(
        !client.renews(&expired) && client.renews(&Held::unanswered(&claim)) && client.is_busy(ONE_OF_TWO)
    );
    client.release(&held);
    client.hold(ONE_OF_TWO, LONG);
}

#[test]
fn ballot_sets_and_raises_a_holders_token() {
    let (_server, client) = start();
    let first = client.hold(Mode::Shared, LONG);
    let mut ballot = first.token.unwrap().get();
    client.release(&first);
    // The first is alone, and the second in a group.
    for _ in 0..2 {
        let mut claim = client.claim(Mode::Shared, LONG);
        let [before, raised] = [(); 2].map(|()| {
            ballot += 100_000_000;
            claim.ballot = Some(FencingToken::new(ballot));
            let held = block_on(acquire_free(&*client.store, &claim));
            assert_eq!(held.token, claim.ballot);
            held
        });
        assert!(!client.renews(&before) && client.renews(&raised));
    }
    assert_eq!(client.hold(Mode::Shared, LONG).token.unwrap().get(), ballot + 1);
}

#[test]
fn full_server_renews_releases_and_admits_but_rejects_new_members() {
    let (server, client) = start();
    let [mut first, second] = [ONE_OF_TWO; 2].map(|mode| client.hold(mode, LONG));
    let waiter = client.enqueue(ONE_OF_TWO);
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    client.release(&second);
    client.release(&client.admitted(&waiter));
    first.extend = Some(ms(2 * LONG));
    assert!(client.renews(&first));
    let error = block_on(client.store.acquire(&client.claim(ONE_OF_TWO, LONG))).unwrap_err();
    assert!(error.to_string().contains("memory"), "{error}");
    client.release(&first);
    assert_nothing_left(&server);
}

#[test]
fn only_readers_and_permits_need_the_extra_permissions() {
    let server = RedisServer::start();
    let user = |name: &str, without: &str| {
        let rule = documented_acl().replace(" locks ", &format!(" {name} ")) + without;
        assert_eq!(server.cli(&rule.split(' ').collect::<Vec<_>>()), "OK");
        Client::new(&format!("redis://{name}:PASSWORD@127.0.0.1:{}?prefix=lock:", server.port()))
    };
    let (full, limited) = (user("full", ""), user("limited", " -hdel -zscore -zrange"));
    let error = block_on(limited.store.acquire(&limited.claim(Mode::Shared, LONG))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected);
    assert!(error.to_string().contains("limited +hdel +zscore +zrange"), "{error}");
    let findings = block_on(limited.store.diagnose());
    for command in ["HDEL", "ZSCORE", "ZRANGE"] {
        let finding = findings.iter().find(|it| it.found == format!("missing permission: {command}"));
        assert_eq!(finding.map(|it| it.severity), Some(Severity::Note), "{command}");
    }
    let writer = limited.hold(Mode::Exclusive, LONG);
    let readers = [Mode::Shared; 2].map(|mode| full.enqueue(mode));
    limited.release(&writer);
    assert_eq!(limited.holder_count(), 2);
    assert!(!limited.renews(&writer));
    let [gives_up, writer] = [Mode::Exclusive; 2].map(|mode| limited.enqueue(mode));
    block_on(limited.store.release(&Held::queued(&gives_up, 0))).unwrap();
    for held in readers.map(|claim| full.admitted(&claim)) {
        assert!(full.renews(&held));
        full.release(&held);
    }
    limited.release(&limited.admitted(&writer));
    assert_nothing_left(&server);
}

#[test]
fn record_cannot_pose_as_a_mode() {
    let (_server, client) = start();
    let writer = |record: &str| client.claim(Mode::Exclusive, LONG).with_record(record.into());
    let posing = writer(r#"{"lh-mode":"s"}"#);
    let reply = block_on(client.store.acquire(&posing));
    assert!(reply.is_err() || client.is_busy(Mode::Shared), "a reader joined a writer");
    let held = block_on(acquire_free(&*client.store, &writer(r#"{"meta":{"lh-mode":"s"}}"#)));
    block_on(client.store.revoke(&held, &posing)).unwrap_err();
    assert!(client.is_busy(Mode::Shared) && client.renews(&held));
}
