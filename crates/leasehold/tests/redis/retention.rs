//! How long a name's last token stays, and how tokens keep growing after that.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold::admin::Severity;
use leasehold::store::{Held, Mode, Revoked, Store};
use leasehold::stores::redis::RedisConfig;
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{ErrorKind, FencingToken, Released};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::contest::url_of;
use crate::support::faults::{connect, lock, unlock};
use crate::support::modes_client::{Client, LONG, ONE_OF_TWO};
use crate::support::redis::{CLOCK_KEY, acquire_free, has_key, side_key};
use crate::support::redis_server::claim;

const MINUTE_MS: i64 = 60_000;
const HOUR_US: i64 = 3_600_000_000;

/// The minutes that the fence of a name has left, rounded up.
fn minutes_left(server: &RedisServer, name: &str) -> i64 {
    let left: i64 = server.cli(&["PTTL", &side_key(name, "fence")]).parse().unwrap();
    (left + MINUTE_MS - 1) / MINUTE_MS
}

#[track_caller]
fn assert_kept(server: &RedisServer, name: &str, minutes: i64) {
    let left = minutes_left(server, name);
    assert!((minutes - 3..=minutes + 1).contains(&left), "{name}: {left} minutes");
}

/// Takes several locks in one command.
fn hold_together(store: &dyn Store, names: &[&str]) -> Vec<Held> {
    block_on(join_all(names.iter().map(async |name| acquire_free(store, &claim(name)).await)))
}

/// Uses a new name in each way that issues tokens, and returns those names.
fn use_new_names(url: &str) -> Vec<&'static str> {
    let mut names = vec!["b1", "b2", "b3", "b4", "b5", "b6"];
    let mut client = Client::new(url);
    hold_together(&*client.store, &names);
    for (name, mode) in [("a", Mode::Exclusive), ("readers", Mode::Shared), ("permits", ONE_OF_TWO)] {
        client.name = name.into();
        let (held, waiter) = (client.hold(mode, LONG), client.enqueue(Mode::Exclusive));
        client.release(&held);
        client.release(&client.admitted(&waiter));
        names.push(name);
    }
    block_on(acquire_free(&*client.store, &claim("block").with_tokens(10)));
    names.push("block");
    names
}

#[test]
fn name_is_kept_for_80_minutes() {
    for server in [RedisServer::start(), RedisServer::enforcing_slots()] {
        let client = Client::new(&server.url());
        client.release(&client.hold(Mode::Exclusive, LONG));
        assert!(has_key(&server, CLOCK_KEY));
        server.cli(&["DEL", &side_key("a", "fence")]);
        for name in use_new_names(&server.url()) {
            assert_kept(&server, name, 80);
        }
    }
}

#[test]
fn name_is_kept_for_25_hours_if_the_user_may_not_use_the_clock_key() {
    let server = RedisServer::builder().user("app on >secret ~lock:* ~leasehold:{* &* +@all").start();
    let url = format!("redis://app:secret@127.0.0.1:{}?prefix=lock:&grace=off", server.port());
    for name in use_new_names(&url) {
        assert_kept(&server, &format!("lock:{name}"), 25 * 60);
    }
    assert!(!has_key(&server, CLOCK_KEY));
}

#[test]
fn nodes_of_rings_and_quorums_keep_a_name_for_25_hours() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let urls = servers.each_ref().map(RedisServer::url);
    unlock(lock(&connect(&format!("ring:?node={}", urls[0])).mutex("ring")));
    assert_kept(&servers[0], "ring", 25 * 60);
    unlock(lock(&connect(&url_of(&urls)).mutex("quorum")));
    let long = servers.iter().filter(|server| minutes_left(server, "quorum") > 24 * 60);
    assert!(long.count() >= 2);
    assert!(!servers.iter().any(|server| has_key(server, CLOCK_KEY)));
}

#[test]
fn hand_off_in_a_later_period_keeps_a_long_lifetime() {
    let server = RedisServer::start();
    let client = Client::new(&server.url());
    let (held, waiter) = (client.hold(Mode::Exclusive, LONG), client.enqueue(Mode::Exclusive));
    server.cli(&["SET", &side_key("a", "fence"), "1000000000000000!", "EX", "36000"]);
    client.release(&held);
    client.admitted(&waiter);
    assert_kept(&server, "a", 25 * 60);
}

/// Sets the clock ahead for `before`. Then the fence expires, and the clock goes back by three hours for `after`.
fn assert_token_grows<T>(
    before: impl FnOnce(&Client) -> (FencingToken, T),
    after: impl FnOnce(&Client, T) -> FencingToken,
) {
    let server = RedisServer::builder().own_clock().start();
    let client = Client::new(&server.url());
    server.set_clock_offset(3 * HOUR_US);
    let (earlier, state) = before(&client);
    server.cli(&["DEL", &side_key("a", "fence")]);
    server.set_clock_offset(0);
    let later = after(&client, state);
    assert!(later > earlier, "{later} after {earlier}");
    assert_kept(&server, "a", 28 * 60);
}

fn cycle(client: &Client) -> FencingToken {
    let held = client.hold(Mode::Exclusive, LONG);
    client.release(&held);
    held.token.unwrap()
}

#[test]
fn tokens_grow_when_the_clock_steps_back_after_the_fence_has_expired() {
    // The second grant of a period does not renew the fence's expiry, and must count all the same.
    let twice = |client: &Client| (cycle(client).max(cycle(client)), ());
    assert_token_grows(twice, |client, ()| cycle(client));
    let batch = ["b", "c", "d", "a"];
    assert_token_grows(twice, |client, ()| hold_together(&*client.store, &batch)[3].token.unwrap());
    let reader = |client: &Client| {
        let held = client.hold(Mode::Shared, LONG);
        (held.token.unwrap(), held)
    };
    assert_token_grows(reader, |client, _| client.hold(Mode::Shared, LONG).token.unwrap());
    assert_token_grows(reader, |client, held| {
        let revoked = block_on(client.store.revoke(&held, &client.claim(Mode::Shared, LONG)));
        assert!(matches!(revoked.unwrap(), Revoked::Revoked(_)));
        client.view().holder.unwrap().token.unwrap()
    });
    assert_token_grows(reader, |client, held| {
        let waiter = client.enqueue(Mode::Exclusive);
        client.release(&held);
        client.admitted(&waiter).token.unwrap()
    });
}

#[test]
fn replica_repeats_no_token_after_the_clock_was_ahead() {
    let server = RedisServer::builder().own_clock().start();
    let client = Client::new(&server.url());
    server.set_clock_offset(3 * HOUR_US);
    hold_together(&*client.store, &["other"]);
    server.set_clock_offset(0);
    cycle(&client);
    let replicated =
        [CLOCK_KEY.to_owned(), side_key("a", "fence")].map(|key| (server.cli(&["GET", &key]), key));
    let missed = block_on(acquire_free(&*client.store, &claim("a").with_tokens(1000))).token.unwrap();
    // A replica that missed this grant takes over a second later.
    server.cli(&["FLUSHALL"]);
    for (value, key) in replicated {
        server.cli(&["SET", &key, &value]);
    }
    server.set_clock_offset(1_000_000);
    assert!(cycle(&client).get() >= missed.get() + 1000);
    // The time has caught up.
    server.set_clock_offset(6 * HOUR_US + 60_000_000);
    hold_together(&*client.store, &["b"]);
    assert_kept(&server, "b", 80);
}

#[test]
fn clock_that_was_days_ahead_leaves_other_names_alone() {
    let server = RedisServer::builder().own_clock().start();
    let client = Client::new(&server.url());
    server.set_clock_offset(48 * HOUR_US);
    let wrong = hold_together(&*client.store, &["other"])[0].token.unwrap();
    server.set_clock_offset(0);
    assert!(cycle(&client) < wrong);
    assert_kept(&server, "a", 80);
}

#[test]
fn blocks_of_tokens_do_not_push_the_clock_key_ahead() {
    let server = RedisServer::start();
    let store = Client::new(&server.url()).store;
    for name in 0..100 {
        block_on(acquire_free(&*store, &claim(format!("n{name}")).with_tokens(50_000)));
    }
    let clock: i64 = server.cli(&["GET", CLOCK_KEY]).parse().unwrap();
    let seconds: i64 = server.cli(&["TIME"]).lines().next().unwrap().parse().unwrap();
    assert!(clock <= (seconds + 1) * 1_000_000 + 100_000, "{clock} at {seconds}");
}

#[test]
fn ring_keeps_25_hours_through_a_hand_off_and_a_break_after_a_long_hold() {
    let server = RedisServer::start();
    let locks = connect(&format!("ring:?node={}", server.url()));
    let client = Client { store: locks.store::<RingStore>().unwrap(), name: "a".into() };
    let expire = || server.cli(&["DEL", &side_key("a", "fence")]);
    let held = client.hold(Mode::Exclusive, LONG);
    expire();
    let waiter = client.enqueue(Mode::Exclusive);
    client.release(&held);
    let held = client.admitted(&waiter);
    assert_kept(&server, "a", 25 * 60);
    expire();
    let revoked = block_on(client.store.revoke(&held, &client.claim(Mode::Exclusive, LONG)));
    assert!(matches!(revoked.unwrap(), Revoked::Revoked(_)));
    assert_kept(&server, "a", 25 * 60);
}

#[test]
fn tombstone_or_queue_keeps_the_fence_for_over_an_hour() {
    let server = RedisServer::start();
    let client = Client::new(&server.url());
    let almost_expire = || server.cli(&["EXPIRE", &side_key("a", "fence"), "300"]);
    let held = client.hold(Mode::Exclusive, LONG);
    almost_expire();
    client.enqueue(Mode::Exclusive);
    assert_kept(&server, "a", 80);
    almost_expire();
    let withdrawn = Held::unanswered(&claim("a"));
    assert_eq!(block_on(client.store.release(&withdrawn)).unwrap(), Released::HeldByOther);
    assert_kept(&server, "a", 80);
    client.release(&held);
}

fn with_keep_tokens(server: &RedisServer) -> String {
    format!("{}?keep_tokens=10m", server.url())
}

#[test]
fn keep_tokens_or_twice_the_ttl_is_the_lifetime_of_a_released_names_only_key() {
    let server = RedisServer::start();
    let mut client = Client::new(&with_keep_tokens(&server));
    let mut expected = Vec::new();
    for (ttl, minutes) in [(60_000, 10), (600_000, 20), (12_000_000, 400)] {
        for mode in [Mode::Exclusive, Mode::Shared, ONE_OF_TWO] {
            let name = format!("order:{}", expected.len());
            client.name = name.as_str().into();
            client.release(&client.hold(mode, ttl));
            expected.push((name, minutes));
        }
    }
    for held in hold_together(&*client.store, &["b1", "b2", "b3", "b4", "b5", "b6"]) {
        client.release(&held);
        expected.push((held.name.to_string(), 10));
    }
    for (name, minutes) in &expected {
        assert_kept(&server, name, *minutes);
    }
    assert!(has_key(&server, CLOCK_KEY));
    // The other key is the record of the default grace period.
    assert_eq!(server.cli(&["DBSIZE"]), (expected.len() + 2).to_string());
}

#[test]
fn keep_tokens_does_not_apply_to_a_name_with_a_queue() {
    let server = RedisServer::start();
    let client = Client::new(&with_keep_tokens(&server));
    client.hold(Mode::Exclusive, 60_000);
    client.enqueue(Mode::Exclusive);
    assert_kept(&server, "a", 80);
    client.enqueue(Mode::Exclusive);
    // After an eviction, a claim serves the first waiter, and so creates a fence with a marker.
    server.cli(&["DEL", "a", &side_key("a", "fence")]);
    assert!(client.is_busy(Mode::Shared));
    assert_kept(&server, "a", 80);
}

#[test]
fn keep_tokens_has_no_effect_if_the_user_may_not_use_the_clock_key() {
    let server = RedisServer::builder().user("app on >secret ~lock:* ~leasehold:{* &* +@all").start();
    let url = format!("redis://app:secret@127.0.0.1:{}?prefix=lock:&keep_tokens=1m&grace=off", server.port());
    for name in use_new_names(&url) {
        assert_kept(&server, &format!("lock:{name}"), 25 * 60);
    }
}

#[test]
fn keep_tokens_is_refused_out_of_range_with_a_grace_and_on_nodes() {
    let assert_refused = |error: leasehold::Error, cause: &str| {
        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{text}");
        assert!(text.contains("keep_tokens") && text.contains(cause), "{text}");
    };
    let server = RedisServer::start();
    let host = format!("127.0.0.1:{}", server.port());
    for url in [server.url(), format!("redis+sentinel://{host}/main"), format!("redis+cluster://{host}")] {
        for (url, cause) in [
            (format!("{url}?keep_tokens=59s"), "1m to 80m"),
            (format!("{url}?keep_tokens=81m"), "1m to 80m"),
            (format!("{url}?keep_tokens=60"), "not a duration"),
            (format!("{url}?keep_tokens=1m&grace=30s"), "with grace"),
            (format!("quorum:?node={url}%3Fkeep_tokens=1m"), "quorum or ring"),
            (format!("ring:?node=memory:&adding={url}%3Fkeep_tokens=1m"), "quorum or ring"),
        ] {
            assert_refused(block_on(leasehold::connect(&url)).unwrap_err(), cause);
        }
    }
    let config = RedisConfig::from_url(&with_keep_tokens(&server)).unwrap();
    assert_refused(config.with_grace(Duration::from_secs(30)).unwrap_err(), "with grace");
    let ring = RingStore::new(vec![Node::new(Client::new(&with_keep_tokens(&server)).store)]).unwrap();
    assert_refused(block_on(ring.acquire(&claim("a"))).unwrap_err(), "quorum or ring");
}

#[test]
fn doctor_suggests_keep_tokens_only_where_it_is_allowed_and_memory_is_small() {
    let server = RedisServer::start();
    let url = server.url();
    for (limit, url, expected) in [
        ("30mb", url.clone(), Some(Severity::Note)),
        ("30mb", with_keep_tokens(&server), None),
        ("30mb", format!("ring:?node={url}"), None),
        ("0", url.clone(), None),
        ("4gb", url.clone(), None),
        ("30mb", format!("{url}?grace=1s"), None),
    ] {
        server.cli(&["CONFIG", "SET", "maxmemory", limit]);
        let findings = block_on(connect(&url).diagnose());
        let advice = findings.iter().find(|finding| finding.meaning.contains("keep_tokens"));
        assert_eq!(advice.map(|finding| finding.severity), expected, "{limit} {url}");
    }
}
