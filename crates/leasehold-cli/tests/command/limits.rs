//! The maximum run time, very many names, and a forbidden store.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader};

use leasehold_chaos::servers::RedisServer;

use crate::common::{Place, is_alive, pid_in, text};

#[test]
fn max_time_stops_all_processes_and_has_its_own_exit_code() {
    let place = Place::new();
    let running =
        place.start(&["--max-time", "3", "-k", "100ms", "-o"], "trap '' TERM; sleep 100 & echo $!; wait");
    let child = pid_in(&running.first);
    assert_eq!(
        running.end(),
        (Some(122), String::new(), "leasehold: stopped the command after 3s (--max-time)\n".into())
    );
    assert!(!is_alive(child) && place.is_free());
    place.expect("$L run --max-time 1m x -c 'exit 3'", 3, "");
    // A command that exits 0 on TERM has still not done its job.
    let once = "$L run --once-per 1h --slot k x";
    place.expect(
        &format!("{once} --max-time 2 -c 'trap exit TERM; sleep 100 & wait'; {once} -- true"),
        122,
        "",
    );
}

#[test]
fn names_that_do_not_fit_into_the_environment_are_left_out_of_it() {
    let server = RedisServer::start();
    let place = Place::over(format!("{}?timeout=30s", server.url()));
    place.expect("$L run --ttl 5m $(seq 3971) -c 'echo \"$LEASEHOLD_OWNERS\" | wc -l'", 0, "3971\n");
    let script = "$L run --ttl 5m --status-fd 3 $(seq 3972) -c 'echo ${LEASEHOLD_NAMES-unset}' 3> events";
    let errors =
        place.expect(&format!("{script} && grep acquired events | grep -vc names"), 0, "unset\n3972\n");
    assert!(errors.contains("too many names for the environment"), "{errors}");
}

#[test]
fn local_store_can_be_forbidden() {
    let (place, server) = (Place::new(), RedisServer::start());
    std::fs::write(place.path("config"), "local-store = \"deny\"\n").unwrap();
    let cron = "env -i HOME=$PWD $L --config config";
    let errors = place.expect(&format!("{cron} run x -- echo ran"), 64, "");
    assert!(errors.contains("no store is set") && errors.contains("config:1"), "{errors}");
    assert!(!place.path(".local").exists());
    place.expect(&format!("{cron} --store {} run x -- echo ran", server.url()), 0, "ran\n");
    place.expect(&format!("{cron} run --local-store allow x -- echo ran"), 0, "ran\n");
    place.expect("LEASEHOLD_LOCAL_STORE=deny $L acquire x", 64, "");
    assert!(text(&place.run(["--local-store", "deny", "ls"]).stderr).contains("forbids sqlite:/"));
    place.expect("$L --local-store deny config show | grep -c 'deny .*command line'", 0, "1\n");
}

#[test]
fn ask_and_wait_with_a_limit_wait_for_a_store_that_is_down() {
    let mut server = RedisServer::start();
    let place = Place::over(server.url());
    for command in ["$L ask x --why test", "$L wait x --free"] {
        server.kill9();
        place.expect(command, 125, "");
        place.expect(&format!("{command} -w 0.3"), 125, "");
        let mut waiting = place.shell(&format!("{command} -w 50")).spawn().unwrap();
        let line = BufReader::new(waiting.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
        assert!(line.contains("waiting for the store"), "{line}");
        server.restart();
        assert_eq!(waiting.wait().unwrap().code(), Some(0));
    }
}
