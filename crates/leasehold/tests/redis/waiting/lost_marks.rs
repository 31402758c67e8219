//! A queue whose marks are missing from the lock's value and from its fence.

use leasehold::store::Mode::{Exclusive, Shared};
use leasehold::stores::redis::release_script;
use leasehold_chaos::servers::RedisServer;

use crate::support::modes_client::{Client, LONG};

fn start() -> (RedisServer, Client) {
    let server = RedisServer::start();
    let client = Client::new(&server.url());
    (server, client)
}

fn lose_marks(server: &RedisServer) {
    let script = "for _, key in ipairs(KEYS) do
        local value = string.gsub(redis.call('GET', key), '!', key == 'a' and ':' or '', 1)
        redis.call('SET', key, value, 'KEEPTTL')
    end return 'done'";
    assert_eq!(server.cli(&["EVAL", script, "2", "a", "leasehold:{a}:fence:a"]), "done");
}

#[test]
fn holder_that_came_from_the_queue_still_hands_off() {
    let (server, client) = start();
    let held = client.hold(Exclusive, LONG);
    let [first, second] = [Exclusive; 2].map(|mode| client.enqueue(mode));
    client.release(&held);
    let held = client.admitted(&first);
    lose_marks(&server);
    client.release(&held);
    assert!(server.cli(&["GET", "a"]).contains(&second.id.to_string()));
}

#[test]
fn reader_does_not_overtake_a_writer_and_restores_the_marks() {
    let (server, client) = start();
    let held = client.hold(Shared, LONG);
    let writer = client.enqueue(Exclusive);
    lose_marks(&server);
    assert!(client.is_busy(Shared));
    client.release(&held);
    assert!(server.cli(&["GET", "a"]).contains(&writer.id.to_string()));
}

/// Without the mark, the first release frees the lock, but its key is deleted only at the end of the call.
#[test]
fn second_release_of_a_call_grants_nothing_that_the_first_deletes() {
    for (mode, options) in [(Exclusive, r#"{"handed_off":true}"#), (Shared, r#"{"waiting":true}"#)] {
        let (server, client) = start();
        let held = client.hold(mode, LONG);
        // The holder is released twice, or else the writer that keeps the next reader out leaves.
        let second = if mode == Shared { client.enqueue(Exclusive).id } else { held.id };
        let next = client.enqueue(mode);
        lose_marks(&server);
        let claims = [format!("lh1:{}:", held.id), format!("lh1:{second}:{options}")];
        let digest = server.ask(&["SCRIPT", "LOAD", release_script()]);
        server.cli(&["EVALSHA", &digest, "2", "a", "a", &claims[0], &claims[1]]);
        assert!(client.renews(&client.admitted(&next)), "{mode:?}");
    }
}
