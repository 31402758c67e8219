//! An application's data under the name of a lock.

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::servers::RedisServer;

use super::servers::assert_has;
use crate::common::{TestEnv, json_lines, text};

/// The key of the lock `x` has the value `private-words`.
fn only_inspection_and_json_show_the_value(url: String) {
    let env = TestEnv::with_store(url);
    for arguments in [
        "run -n x -- true",
        "run -w 0.3 x -- true",
        "run -n --record x -- true",
        "acquire --ttl 1m -n x",
        "wait x --free -w 0.1",
        "break x --expect-token 1 --reason test",
        "ask x --why test",
    ] {
        let output = env.run(arguments.split(' '));
        let said = [text(&output.stdout), text(&output.stderr)].concat();
        assert!(!output.status.success(), "{arguments}: {said}");
        assert!(said.contains("prefix") && !said.contains("private"), "{arguments}: {said}");
    }
    for arguments in ["run --json -w 0.3 x -- true", "break --json x --expect-token 1 --reason test"] {
        let output = env.run(arguments.split(' '));
        let objects = json_lines(&[output.stdout, output.stderr].concat());
        // On Consul, `run` fails instead of waiting.
        for object in objects.iter().filter(|object| object["event"] != "failed" && object["event"] != "note")
        {
            assert_has(&object["holder"]["foreign"].to_string(), "private-words");
        }
    }
    // On etcd, the key has the token 2.
    assert!(!text(&env.run(["check", "x", "--token", "2"]).stdout).contains("private"));
    for arguments in ["show x", "show x --json"] {
        assert_has(&text(&env.run(arguments.split(' ')).stdout), "private-words");
    }
}

#[test]
#[ignore = "needs redis"]
fn on_redis_and_a_quorum() {
    let nodes = [(); 3].map(|()| RedisServer::start());
    for node in &nodes {
        node.cli(&["SET", "x", "private-words", "EX", "3600"]);
    }
    let urls = nodes.each_ref().map(RedisServer::url);
    only_inspection_and_json_show_the_value(urls[0].clone());
    only_inspection_and_json_show_the_value(format!("quorum:?node={}", urls.join("&node=")));

    nodes[0].cli(&["HSET", "hash", "note", "private-words"]);
    assert_has(&TestEnv::with_store(nodes[0].url()).expect("$L run hash -- true", 125, ""), "?prefix=");
}

#[test]
#[ignore = "needs etcd"]
fn on_etcd() {
    let server = EtcdServer::start();
    server.etcdctl(&["put", "x/17", "private-words"]);
    only_inspection_and_json_show_the_value(server.url());
}

#[test]
#[ignore = "needs consul"]
fn on_consul() {
    let agent = ConsulAgent::start();
    agent.ask("PUT", "/v1/kv/x/.lock", "private-words");
    only_inspection_and_json_show_the_value(agent.url());
}
