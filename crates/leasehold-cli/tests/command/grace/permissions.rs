//! A Redis user whose rule `-@dangerous` hides `INFO`, which the grace period needs.

use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};

use crate::common::{TestEnv, text};
use crate::stores::permissions::as_user;
use crate::stores::servers::assert_has;

const ONCE: &str = "$L run -n x -- echo ran";
const ADVICE: &str = "run ACL SETUSER app +info; or add grace=off";

fn set_user(servers: &[RedisServer], rule: &str) {
    let command: Vec<_> = "ACL SETUSER app on >pw".split(' ').chain(rule.split(' ')).collect();
    for server in servers {
        assert_eq!(server.cli(&command), "OK");
    }
}

fn client(site: &Site, options: &str) -> TestEnv {
    TestEnv::with_store(as_user(&site.url_with(&format!("timeout=30s{options}")), "app"))
}

on_every_store! {
    user_without_info_may_do_all_but_lock; gate redis sentinel cluster quorum ring changing_ring;
    except sqlite postgres etcd consul kubernetes: "they are not Redis";
    except rented: "it has the manual's user";
}

fn user_without_info_may_do_all_but_lock(kind: Kind) {
    let site = Site::start(kind);
    // The rule also hides `ROLE`, without which no client can use Sentinel.
    set_user(site.redis_servers(), "~* &* +@all -@dangerous +role");
    let (env, unprotected) = (client(&site, ""), client(&site, "&grace=off"));
    for call in ["run -q x -- echo ran", "run --once-per 1h --slot a job -- echo ran", "acquire --ttl 1m x"] {
        assert_has(&env.expect(&format!("$L {call}"), 125, ""), ADVICE);
    }
    // The runner only warns of a quorum's nodes.
    if kind != Kind::Quorum {
        let script = "printf '# leasehold: job\n@yearly true\n' >crontab; $L cron crontab";
        assert_has(&env.expect(script, 125, ""), ADVICE);
    }
    assert_has(&text(&env.exits(1, ["doctor"]).stdout), ADVICE);
    unprotected.exits(0, ["doctor"]);

    let acquired = unprotected.exits(0, ["acquire", "--ttl", "10m", "x"]);
    let handle = text(&acquired.stdout).trim();
    for call in [
        &["ls"][..],
        &["show", "x"],
        &["jobs", "ls"],
        &["renew", "--ttl", "10m", handle],
        &["release", handle],
    ] {
        env.exits(0, call);
    }
    unprotected.expect(ONCE, 0, "ran\n");

    set_user(site.redis_servers(), "+info");
    env.expect(ONCE, 0, "ran\n");
}

#[test]
#[ignore = "needs redis"]
fn quorum_goes_on_without_a_node_that_hides_info_and_names_it() {
    let site = Site::start(Kind::Quorum);
    let (nodes, env) = (site.redis_servers(), client(&site, ""));
    set_user(nodes, "~* &* +@all");
    set_user(&nodes[..1], "-info");
    let held = format!("$L run x -- redis-cli -p {} EXISTS x", nodes[0].port());
    env.expect(&held, 0, "0\n");
    assert_has(&text(&env.run(["doctor"]).stdout), ADVICE);

    set_user(&nodes[..2], "-info");
    let errors = env.expect(ONCE, 125, "");
    assert_has(&errors, ADVICE);
    assert_has(&errors, "grants no locks");
}
