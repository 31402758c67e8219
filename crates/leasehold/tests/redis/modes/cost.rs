//! Commands and messages, counted at a proxy and in the server.

use leasehold::store::{Claim, Held, Mode, Renewal};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::Command;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;
use tokio::task::JoinSet;

use crate::support::faults::{connect, ms, proxied, queue_len};
use crate::support::modes_client::{Client, LONG, ONE_OF_TWO, assert_nothing_left};
use crate::support::redis::{acquire_free, call_count, multi_thread};
use crate::support::redis_server::claim;
use crate::support::requests::redis::{about, refreshes, renews};

#[test]
fn entering_and_leaving_take_one_round_trip_each() {
    let (server, proxy, _) = proxied();
    let client = Client::new(&format!("{}?direct=no", proxy.url()));
    for mode in [Mode::Shared, Mode::Permit { count: 2, of: 6 }] {
        proxy.forget();
        let held = [mode; 3].map(|mode| client.hold(mode, LONG));
        assert_eq!(proxy.commands().len(), 3);
        for held in &held {
            client.release(held);
        }
        assert_eq!(proxy.commands().len(), 6);
        assert_nothing_left(&server);
    }
}

#[test]
fn freed_permit_wakes_one_waiter_with_one_command() {
    let (server, proxy, _) = proxied();
    let client = Client::new(&proxy.url());
    let [mut held, _] = [ONE_OF_TWO; 2].map(|mode| client.hold(mode, LONG));
    for waiter in [ONE_OF_TWO; 5].map(|mode| client.enqueue(mode)) {
        proxy.forget();
        let published = call_count(&server, "publish");
        client.release(&held);
        assert_eq!(call_count(&server, "publish"), published + 1);
        held = client.admitted(&waiter);
        // A slow run also sees refreshes, and the update of the index that follows a hand-off.
        let is_upkeep = |command: &Command| refreshes("a")(command) || renews("a")(command);
        assert_eq!(proxy.count(|command| about("a")(command) && !is_upkeep(command)), 1);
    }
}

#[test]
fn thousand_queued_readers_are_admitted_a_hundred_per_command() {
    for trigger in ["release", "give up", "claim"] {
        let (server, proxy, _) = proxied();
        let client = Client::new(&format!("{}?timeout=20s", proxy.url()));
        let holder = client.hold(if trigger == "give up" { Mode::Shared } else { Mode::Exclusive }, LONG);
        let runtime = multi_thread(1);
        let leaving = if trigger == "give up" {
            let (writer, store) = (client.enqueue(Mode::Exclusive), client.store.clone());
            let ticket = leasehold::store::Ticket::new(&writer);
            runtime.spawn(async move { store.wait_for_grant(&ticket).await });
            Held::queued(&writer, 0)
        } else {
            holder
        };
        let reader = connect(&format!("{}?timeout=10s", server.url())).mutex("a").mode(Mode::Shared);
        let tasks: Vec<_> = std::iter::repeat_n(reader, 1_000)
            .map(|reader| runtime.spawn(async move { reader.lock().await.unwrap() }))
            .collect();
        let extra = usize::from(leaving.waiting);
        eventually("all readers are queued", || queue_len(&server, "a") == 1_000 + extra);
        proxy.forget();
        let scripts = call_count(&server, "evalsha");
        if trigger == "claim" {
            server.cli(&["DEL", "a"]);
            assert!(client.is_busy(Mode::Exclusive));
        } else {
            block_on(client.store.release(&leaving)).unwrap();
        }
        assert_eq!(queue_len(&server, "a"), 0, "{trigger}: the caller finishes the admission");
        assert!(call_count(&server, "evalsha") >= scripts + 10, "{trigger}");
        assert!(proxy.count(Command::is_script) <= 15, "{trigger}");
        eventually("all readers have the lock", || tasks.iter().all(tokio::task::JoinHandle::is_finished));
        assert_eq!(client.holder_count(), 1_000 + extra);
    }
}

fn hold_all(client: &Client, claims: impl Iterator<Item = Claim>) -> Vec<Held> {
    let hold = |mut claim: Claim| {
        let store = client.store.clone();
        claim.ttl = ms(LONG);
        async move { acquire_free(&*store, &claim).await }
    };
    multi_thread(1).block_on(async { claims.map(hold).collect::<JoinSet<_>>().join_all().await })
}

#[test]
fn ten_thousand_holders_are_listed_and_cost_no_more_to_renew_than_as_many_locks() {
    let server = RedisServer::start();
    let client = Client { name: "00000".into(), ..Client::new(&format!("{}?timeout=30s", server.url())) };
    let readers = hold_all(&client, (0..10_000).map(|_| client.claim(Mode::Shared, LONG)));
    let locks = hold_all(&client, (10_000..20_000).map(|number| claim(number.to_string())));
    let mut granted: Vec<_> = readers.iter().map(|held| (held.token, Some(held.id), held.mode)).collect();
    granted.sort_by_key(|(token, ..)| *token);
    assert!(client.view().holders().map(|holder| (holder.token, holder.id, holder.mode)).eq(granted));
    assert!(client.renews(&locks[0]), "loads the script");
    let [readers, locks] = [readers, locks].map(|held| {
        server.cli(&["CONFIG", "RESETSTAT"]);
        let renewals = block_on(client.store.renew(&held));
        assert!(renewals.iter().all(|renewal| matches!(renewal, Ok(Renewal::Renewed(_)))));
        let stats = server.cli(&["INFO", "stats"]);
        ["total_commands_processed:", "total_net_input_bytes:"].map(|field| {
            stats.lines().find_map(|line| line.strip_prefix(field)).unwrap().parse::<u64>().unwrap()
        })
    });
    assert!(readers[0] <= locks[0] && readers[1] <= locks[1], "commands and bytes: {readers:?}, {locks:?}");
}

#[test]
fn exclusive_lock_sends_nothing_about_modes() {
    let (_server, proxy, _) = proxied();
    let client = Client::new(&proxy.url());
    let claim = client.claim(Mode::Exclusive, LONG);
    proxy.forget();
    client.release(&block_on(acquire_free(&*client.store, &claim)));
    let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
    let after_digest = |command: &Command| command.args[2..].iter().map(text).collect::<Vec<_>>().join(" ");
    let (prefix, record) = (format!("lh1:{}:", claim.id), &claim.record);
    assert_eq!(
        proxy.commands().iter().map(after_digest).collect::<Vec<_>>(),
        [format!("2 a leasehold:{{a}}:fence:a {prefix} {record} {LONG}"), format!("1 a {prefix}")]
    );
}
