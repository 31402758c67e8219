//! The dashboard and its store.

use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use super::Dashboard;
use crate::common::{Running, TestEnv};
use crate::jobs::answers::Calendar;

/// Checks that `reader` sees a failed job, a running one, and its waiter.
fn sees_everything(env: &TestEnv, reader: String) {
    env.expect("$L run --once-per 1week broken -- false", 1, "");
    let running = env.start(&["--record"], "echo up; exec sleep 300");
    let waiter = env.spawn(["hold", "x"]);
    let reader = TestEnv::with_store(reader);
    let dashboard = Dashboard::start(&reader);
    let queue = dashboard.awaits("/show?name=x", &["waiter 1", &format!(":{}<", waiter.id())]);
    let metrics = dashboard.awaits("/metrics", &[r#""broken",state="failed""#, r#""x",state="running""#]);
    assert!(!(queue + &metrics).contains("sesame"));
    running.terminate();
    Running::of(waiter).terminate();
}

#[test]
#[ignore = "needs redis"]
fn redis_user_needs_no_right_to_write() {
    let server =
        RedisServer::builder().user("reader on >sesame %R~* +@read +@scripting +time +ping +info").start();
    sees_everything(&TestEnv::with_store(server.url()), server.url().replace("://", "://reader:sesame@"));
}

#[test]
#[ignore = "needs postgres"]
fn postgres_role_needs_no_right_to_write() {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE reader LOGIN IN ROLE pg_read_all_data");
    sees_everything(&TestEnv::with_store(server.url()), server.url_as("reader"));
}

#[test]
#[ignore = "needs redis"]
fn outage_is_shown_from_the_start_and_later_and_passes_by_itself() {
    let server = RedisServer::builder().user("reader on >sesame ~* &* +@all").start();
    TestEnv::with_store(server.url()).expect("$L run --record fine -- true", 0, "");
    let proxy = Proxy::start(server.port());
    proxy.refuse(true);
    let env = TestEnv::with_store(proxy.url().replace("://", "://reader:sesame@"));
    let dashboard = Dashboard::start(&env);
    let assert_down = || {
        let page =
            dashboard.awaits("/", &["<h1>The store cannot be read", "<title>No news", ", on redis://"]);
        assert!(!page.contains("No job is in trouble") && !page.contains("sesame"), "{page}");
        assert!(dashboard.get("/metrics").ends_with("gauge\nleasehold_store_up{store=\"redis\"} 0\n"));
    };
    assert_down();
    proxy.refuse(false);
    dashboard.awaits("/", &["<h1>No job is in trouble"]);
    server.pause();
    assert_down();
    server.resume();
    dashboard.awaits("/metrics", &[r#"leasehold_store_up{store="redis"} 1"#, r#""fine",state="ok""#]);
}

#[test]
#[ignore = "needs redis"]
fn viewers_cost_the_store_nothing() {
    let server = RedisServer::start();
    TestEnv::with_store(server.url()).expect("$L run --record fine -- true", 0, "");
    let proxy = Proxy::start(server.port());
    let env = TestEnv::with_store(proxy.url());
    let dashboard = Dashboard::of(&mut env.leasehold(["dashboard", "--listen", "0", "--interval", "5m"]));
    dashboard.awaits("/", &["<bdi>fine<"]);
    let reads = || proxy.count(|command| command.contains("leasehold"));
    let before = reads();
    for path in ["/", "/?q=f", "/show?name=fine", "/show?name=other", "/metrics"].repeat(10) {
        dashboard.get(path);
    }
    assert!(before > 0 && reads() == before);
}

#[test]
#[ignore = "needs redis"]
fn replica_is_no_good_news() {
    let primary = RedisServer::start();
    let replica = RedisServer::builder().replica_of(primary.port()).start();
    let env = TestEnv::with_store(replica.url());
    Dashboard::start(&env).awaits("/", &["<h1>Jobs may be missing", "is a replica"]);
}

#[test]
#[ignore = "needs redis"]
fn lost_histories_are_reported_until_their_jobs_have_run() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url() + "?grace=off");
    env.expect("for job in a b retired; do $L run --record $job -- false; done", 1, "");
    let dashboard = Dashboard::start(&env);
    dashboard.awaits("/", &["<h1>3 jobs need attention"]);
    env.exits(0, ["jobs", "forget", "retired"]);
    assert!(!dashboard.awaits("/", &["<h1>2 jobs need attention"]).contains("may be missing"));
    server.restart();
    env.exits(0, ["jobs", "declare", "a", "--once-per", "1week"]);
    let warning = "failures and pauses may be missing";
    dashboard.awaits("/", &["<h1>Failures may be missing", "<bdi>a<", "history of 2 jobs", warning]);
    env.expect("$L run --record a -- true && $L run --record b -- true", 0, "");
    assert!(!dashboard.awaits("/", &["<h1>No job is in trouble"]).contains(warning));
}

#[test]
#[ignore = "needs redis"]
fn run_between_two_reads_hides_neither_a_lost_failure_nor_a_lost_pause() {
    for (trouble, shown) in
        [("$L run --record a -- false", "1 failed"), ("$L jobs pause b --for 2h", "1 paused")]
    {
        let server = RedisServer::start();
        let env = TestEnv::with_store(server.url() + "?grace=off");
        let run = "$L run --record b -- true";
        env.expect(&format!("{run}; {run}; {trouble} >/dev/null; true"), 0, "");
        let dashboard = Dashboard::start(&env);
        dashboard.awaits("/", &[shown]);
        dashboard.0.signal(Signal::STOP);
        server.command(&["FLUSHALL"]);
        env.expect(run, 0, "");
        dashboard.0.signal(Signal::CONT);
        dashboard.awaits("/", &["<h1>Failures may be missing", "<p>1 ok"]);
    }
}

#[test]
#[ignore = "needs redis"]
fn pause_that_is_lost_in_the_middle_of_a_read_is_reported() {
    let server = RedisServer::start();
    let (env, proxy) = (TestEnv::with_store(server.url() + "?grace=off"), Proxy::start(server.port()));
    let run = "$L run --record b -- true";
    env.expect(&format!("{run}; $L jobs pause b --for 2h >/dev/null"), 0, "");
    let reader = TestEnv::with_store(proxy.url() + "?timeout=20s");
    let dashboard = Dashboard::start(&reader);
    dashboard.awaits("/", &["1 paused"]);
    let histories = proxy.inject(Fault::HoldRequest, |command| command.contains("once-history"));
    histories.wait();
    server.command(&["FLUSHALL"]);
    env.expect(run, 0, "");
    histories.release();
    dashboard.awaits("/", &["<h1>Failures may be missing", "<p>1 ok"]);
}

#[test]
#[ignore = "needs redis"]
fn overdue_job_names_the_first_tick_that_it_has_missed() {
    let calendar = Calendar::new();
    calendar.go_to(1);
    calendar.env.exits(0, ["jobs", "declare", "a", "--cron", "@hourly", "--time-zone", "UTC"]);
    calendar.go_to(200);
    let dashboard = Dashboard::start(&calendar.env);
    for path in ["/", "/show?name=a"] {
        let page = dashboard.awaits(path, &["missed the tick of "]);
        let tick = page.split_once("missed the tick of ").unwrap().1;
        assert!(tick[10..].starts_with(" 01:00:00 UTC"), "{tick}");
    }
}
