//! What `ls`, `show`, `ask` and a waiting run report about holders.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::wall_clock::WallClock;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::{LEASEHOLD, Place, places, send, text};

#[test]
fn lock_is_listed_with_user_and_program_before_the_command_starts() {
    let (places, _server) = places();
    for place in places {
        let listed =
            place.run(["run", "x", "--", "env", "PASSWORD=hunter2", LEASEHOLD, "ls", "--json"]).stdout;
        let holder = &serde_json::from_slice::<Value>(&listed).unwrap()["holder"];
        assert_eq!((&holder["command"], &holder["meta"]), (&json!("env"), &json!({})));
        place.expect("id -un", 0, &format!("{}\n", holder["user"].as_str().unwrap()));
        place.expect("$L ls", 0, &format!("no Leasehold locks found in {}\n", place.url()));
        // User and program are omitted if the label needs the space.
        place.expect(&format!("$L run --label {} x -- true", "a".repeat(3980)), 0, "");
    }
}

#[test]
fn patterns_work_in_ls_show_and_ask_and_a_literal_name_wins() {
    let place = Place::new();
    assert!(place.run(["acquire", "--ttl", "5m", "t:1:a", "t:2:a", "t:2:b", "t:?:b"]).status.success());
    for command in ["ls", "show", "ask --why test"] {
        place.expect(&format!("$L {command} --json 't:*:a' | grep -o 't:.:.'"), 0, "t:1:a\nt:2:a\n");
    }
    place.expect(
        "$L ask --why test 't:?:b' | cut -d ' ' -f 2-",
        0,
        "(handle) holds t:?:b and does not listen for requests\n",
    );
}

#[test]
fn ls_fits_eighty_columns_and_the_long_form_cuts_nothing() {
    let (place, name, wide) = (Place::new(), "n".repeat(200) + ":7", "漢".repeat(30));
    assert!(place.run(["acquire", &name, "--owner", &"o".repeat(60), "--label", &wide]).status.success());
    assert!(text(&place.run(["ls"]).stdout).contains(&name), "names are not truncated in a pipe");
    let short =
        place.shell("NO_COLOR=1 script -qec 'stty cols 80; $L ls' /dev/null").output().unwrap().stdout;
    let columns = text(&short).lines().map(|line| line.chars().count() + line.matches('漢').count());
    assert!(columns.max().unwrap() <= 80 && text(&short).contains("nnn:7 "), "{}", text(&short));
    let long = place.run(["ls", "--long"]).stdout;
    assert!(text(&long).contains(&name) && text(&long).contains(&wide));
}

#[test]
fn ages_follow_the_servers_clock_and_killed_waiters_are_not_counted() {
    let server = RedisServer::start();
    let place = Place::over(server.url());
    assert!(place.run(["acquire", "x", "--ttl", "5m"]).status.success());
    let mut waiters = [(); 3].map(|()| place.leasehold(["hold", "-q", "x"]).spawn().unwrap());
    place.await_line(3);
    let clock = WallClock::new(place.folder.path());
    for (waiter, (left, hours)) in waiters.iter_mut().zip([(2, 5), (1, -5), (0, 0)]) {
        waiter.kill().unwrap();
        waiter.wait().unwrap();
        clock.set_offset(hours * 3_600_000_000);
        let mut ls = place.leasehold(["ls"]);
        clock.give_to(&mut ls);
        let listed = ls.output().unwrap().stdout;
        let cells: Vec<_> = text(&listed).split_whitespace().rev().collect();
        assert!(cells[2] == left.to_string() && cells[3].ends_with('s'), "{}", text(&listed));
        assert_eq!(place.show()["queue"].as_array().unwrap().len(), left);
    }
}

#[test]
fn waiting_run_reports_each_holder() {
    let (places, _server) = places();
    for place in places {
        let first = place.start(&["--owner", "first"], "echo; exec sleep 100");
        let mut second =
            place.leasehold(["hold", "-q", "x", "--owner", "second"]).stdout(Stdio::null()).spawn().unwrap();
        place.await_line(1);
        let mut third = place.shell("$L run x -- true").spawn().unwrap();
        place.await_line(2);
        first.signal(Signal::TERM);
        first.end();
        let lines: Vec<_> =
            BufReader::new(third.stderr.as_mut().unwrap()).lines().take(2).map(Result::unwrap).collect();
        send(second.id().cast_signed(), Signal::TERM);
        assert!(lines[0].contains("held by first for ") && lines[0].contains(&place.url()), "{lines:?}");
        assert_eq!(lines[1], "leasehold: waiting for x, now held by second");
        assert!(second.wait().unwrap().success() && third.wait().unwrap().success());
    }
}
