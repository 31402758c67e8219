//! Narrowing the users that the manual of 0.1.8 recommended.

use std::process::Command;
use std::time::Duration;

use leasehold_chaos::WAIT_TIMEOUT;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;

use super::{beside_a_holder_and_a_waiter, command, fail_over_cluster, run_on, spans, upgrade_step};
use crate::common::{TestEnv, text};
use crate::manual::book;
use crate::stores::permissions::{GRACE, add_user, as_user, rule};
use crate::stores::readers::{RELEASE_10_SQL, can_notify_a_waiter, printed};
use crate::stores::servers::assert_has;

const OLD_CLUSTER_USER: &str = "locks on >pw ~lock:* ~leasehold:* resetchannels &leasehold:* -@all +evalsha +eval \
    +set +get +mget +del +exists +type +time +pttl +pexpire +setrange +rpush +rpop +lpush +lpop +lset +llen +lrange \
    +lrem +zadd +zrem +zrangebyscore +zrank +zcard +hset +hget +hkeys +hdel +zscore +zrange +@pubsub +ping +asking \
    +cluster|slots +cluster|info +info +config|get +acl|whoami";
const OLD_READER: &str = "reader on >pw ~* -@all +@read -pfcount +eval +evalsha +time +ping +info +select +role \
    +asking +cluster|slots +cluster|info +pubsub|numsub +pubsub|shardnumsub";

fn lock_with_a_replica(url: &str) -> leasehold::Result<()> {
    let locks = leasehold::blocking::connect(url)?;
    locks.mutex("replicated").ttl(Duration::from_secs(90)).require_replicas(1, WAIT_TIMEOUT).lock().map(drop)
}

#[test]
#[ignore = "needs redis"]
fn cluster_user_keeps_the_permissions_that_were_added() {
    let cluster = Cluster::start().without_failover();
    run_on(&cluster.nodes, &format!("ACL SETUSER {OLD_CLUSTER_USER} +scan +wait"));
    run_on(&cluster.nodes, &format!("ACL SETUSER {OLD_READER}"));
    let [env, reader] = ["locks", "reader"]
        .map(|user| TestEnv::with_store(as_user(&cluster.url(), user) + "?prefix=lock:&timeout=20s"));
    let additions_work = || {
        lock_with_a_replica(&env.url()).unwrap();
        env.exits(0, ["run", "--once-per=1h", "job", "--", "true"]);
        env.exits(0, ["jobs", "clear", "job"]);
    };
    beside_a_holder_and_a_waiter(&env, || {
        let step = upgrade_step("0.1.8", "narrow-users");
        run_on(&cluster.nodes, command(&step, "ACL SETUSER locks"));
        run_on(&cluster.nodes, command(&step, "ACL SETUSER reader"));
        additions_work();
        reader.await_waiters(1);
        for (user, refused) in [
            ("locks", &["PUBSUB", "CHANNELS"][..]),
            ("locks", &["CONFIG", "GET", "masterauth"]),
            ("reader", &["GET", "session:7"]),
        ] {
            let mut session = cluster.nodes[0].connect();
            assert_eq!(session.call(&["AUTH", user, "pw"]).unwrap().to_string(), "OK");
            assert_has(&session.call(refused).unwrap(), "NOPERM");
        }
        fail_over_cluster(&cluster);
    });

    run_on(
        &cluster.nodes,
        &format!("ACL SETUSER {}", rule("stores/cluster.md").replacen(" on ", " reset on ", 1)),
    );
    assert_has(&lock_with_a_replica(&env.url()).unwrap_err(), "ACL SETUSER locks +wait");
    run_on(&cluster.nodes, command(&upgrade_step("0.1.9", "restore-permissions"), "ACL SETUSER"));
    additions_work();
}

#[test]
#[ignore = "needs redis"]
fn url_with_replicas_names_the_missing_permission() {
    let server = RedisServer::start();
    add_user(&server, &rule("stores/redis.md"));
    server.end_grace(GRACE);
    let url = format!("{}?prefix=lock:&grace={GRACE:?}&replicas=1", as_user(&server.url(), "locks"));
    let error = TestEnv::with_store(url).expect("$L run -n x -- true", 125, "");
    assert_has(&error, "ACL SETUSER locks +wait");
    assert!(!error.contains("doctor"), "{error}");
}

/// The error of a read that is refused. It must offer no statement, and point to the reader's grants.
fn refusal(reader: &TestEnv, read: &str) -> String {
    let error = reader.expect(&format!("$L {read} > /dev/null"), 125, "");
    assert!(!error.contains("GRANT") && !error.contains("CREATE POLICY"), "{error}");
    assert_has(&error, "a user who only reads");
    error
}

/// What `pg_dump` complains of.
fn dump_errors(server: &PostgresServer, role: &str, options: &[&str]) -> String {
    let mut dump = Command::new(server.programs().join("pg_dump"));
    let output = dump.args(["-d", &server.url_as(role)]).args(options).output().unwrap();
    text(&output.stderr).to_owned()
}

#[test]
#[ignore = "needs postgres"]
fn postgres_reader_is_narrowed_and_a_backup_role_stays() {
    let mut primary = PostgresServer::start();
    primary
        .sql("CREATE ROLE app LOGIN; CREATE ROLE reader LOGIN IN ROLE pg_monitor; CREATE ROLE backup LOGIN");
    primary.sql(&book::read(RELEASE_10_SQL));
    primary.sql(
        "GRANT USAGE ON SCHEMA leasehold TO reader, backup;
         GRANT SELECT ON ALL TABLES IN SCHEMA leasehold TO reader, backup;
         GRANT SELECT ON ALL SEQUENCES IN SCHEMA leasehold TO reader, backup",
    );
    let standby = primary.standby();
    let hosts = format!("{},{}", primary.address(), standby.address());
    let [app, reader] = ["app", "reader"]
        .map(|role| TestEnv::with_store(format!("postgres://{role}@{hosts}/postgres?timeout=20s")));
    beside_a_holder_and_a_waiter(&app, || {
        let step = upgrade_step("0.1.8", "hide-channels");
        primary.sql(command(&step, "REVOKE"));
        primary.sql(command(&step, "GRANT"));
        let roles: Vec<_> =
            spans(&step).filter(|span| span.starts_with("pg_") && !span.contains(' ')).collect();
        // PostgreSQL 13 lacks one of them.
        let existing =
            format!("SELECT rolname FROM pg_roles WHERE rolname = ANY ('{{{}}}')", roles.join(","));
        primary.sql(&format!("REVOKE {} FROM reader", primary.sql(&existing).replace('\n', ",")));
        assert_eq!(primary.sql("SELECT pg_has_role('reader', 'pg_read_all_stats', 'USAGE')"), "f");
        assert!(!can_notify_a_waiter(&primary));

        assert_has(&refusal(&reader, "show --graph x"), "functions need upgrading");
        primary.sql(text(&app.exits(0, ["schema"]).stdout));
        assert_has(&text(&reader.exits(0, ["show", "--graph", "x"]).stdout), "second");

        assert_eq!(dump_errors(&primary, "backup", &[]), "");
        assert_has(&dump_errors(&primary, "reader", &[]), "permission denied for table waiter");
        let options: Vec<_> = command(&step, "pg_dump").split(' ').skip(1).collect();
        assert_eq!(dump_errors(&primary, "reader", &options), "");

        standby.catch_up_with(&primary);
        primary.stop();
        standby.promote();
        reader.await_waiters(1);
        reader.exits(125, ["run", "-n", "y", "--", "true"]);
        assert!(!can_notify_a_waiter(&standby));
    });
}

#[test]
#[ignore = "needs postgres"]
fn refused_read_advises_no_write_and_the_changelog_takes_writes_back() {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE app LOGIN; CREATE ROLE reader LOGIN");
    let [app, reader] =
        ["app", "reader"].map(|role| TestEnv::with_store(server.url_as(role) + "?timeout=20s"));
    server.sql(text(&app.exits(0, ["schema"]).stdout));
    refusal(&reader, "ls");

    server.sql(text(&reader.exits(0, ["schema"]).stdout));
    reader.exits(0, ["run", "y", "--", "true"]);
    server.sql(command(&upgrade_step("0.1.9", "revoke-writes"), "REVOKE"));
    server.sql(&printed("jobs.md", "GRANT USAGE"));
    reader.exits(0, ["ls"]);
    reader.exits(125, ["run", "y", "--", "true"]);

    server.sql("REVOKE SELECT ON leasehold.holder FROM reader");
    let error = refusal(&reader, "ls");
    assert!(!error.contains("leasehold schema"), "{error}");
    server.sql("ALTER TABLE leasehold.leasehold_version ENABLE ROW LEVEL SECURITY");
    assert_has(&refusal(&reader, "ls"), "a policy FOR SELECT");
}
