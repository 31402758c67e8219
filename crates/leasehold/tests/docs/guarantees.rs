//! The manual's tables of guarantees match what each store reports.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use leasehold::store::Guarantees;
use leasehold_chaos::site::{Kind, Site};
use pollster::block_on;

use crate::arguments::is_test;
use crate::repo::read;

const PAGES: [&str; 2] = [
    include_str!("../../../../docs/concepts/guarantees.md"),
    include_str!("../../../../docs/reference/limits.md"),
];
const HEADING: &str = "## Limits by store";

fn guarantees_of(url: &str) -> Guarantees {
    block_on(leasehold::connect(url)).unwrap_or_else(|error| panic!("{url}: {error}")).guarantees()
}

/// A server that only reports a version. Nothing else about Kubernetes changes the guarantees.
fn kubernetes_url() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("kubernetes+http://{}/default", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let head = "HTTP/1.1 200 OK\r\nDate: Thu, 01 Jan 2026 00:00:00 GMT\r\nConnection: close";
            write!(stream, "{head}\r\n\r\n{{\"gitVersion\": \"v1\"}}").unwrap();
        }
    });
    url
}

fn format_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    match millis {
        _ if millis >= 86_400_000 && millis.is_multiple_of(86_400_000) && millis > 86_400_000 => {
            format!("{} days", millis / 86_400_000)
        }
        _ if millis >= 3_600_000 && millis.is_multiple_of(3_600_000) => format!("{} h", millis / 3_600_000),
        _ if millis >= 1_000 && millis.is_multiple_of(1_000) => format!("{} s", millis / 1_000),
        _ => format!("{millis} ms"),
    }
}

fn row(store: &str, guarantees: &Guarantees) -> String {
    let yes = |value: bool| if value { "yes" } else { "no" };
    let mut slack = format_duration(guarantees.slack);
    if guarantees.slack_ttls > 0 {
        let ttls = match guarantees.slack_ttls {
            1 => "another TTL".to_owned(),
            ttls => format!("{ttls} more TTLs"),
        };
        slack = format!("{ttls} and {slack}");
    }
    format!(
        "| {store} | `{:?}` | {} | {} | {} | {} | {} | {} |",
        guarantees.fencing,
        yes(guarantees.fifo),
        format_duration(guarantees.least_ttl),
        format_duration(guarantees.most_ttl),
        slack,
        yes(guarantees.frees_at_process_death),
        yes(guarantees.lost_at_failover)
    )
}

/// The body rows of the table under a heading.
fn rows(heading: &str) -> Vec<&'static str> {
    let (_, section) = PAGES
        .iter()
        .find_map(|page| page.split_once(heading))
        .unwrap_or_else(|| panic!("no section {heading}"));
    let section = section.split("\n## ").next().unwrap();
    section.lines().filter(|line| line.starts_with('|')).skip(2).collect()
}

#[test]
#[ignore = "needs redis, postgres, etcd, consul"]
fn documented_limits_match_each_store() {
    let mut stores = vec![("memory".to_owned(), guarantees_of("memory:"))];
    for &kind in Kind::ALL {
        let name = match kind {
            // The tables have one row for rings, and one for a single Redis.
            Kind::ChangingRing | Kind::Rented => continue,
            Kind::Sqlite => "SQLite".into(),
            Kind::Redis => "Redis, Valkey".into(),
            Kind::Postgres => "PostgreSQL".into(),
            Kind::Quorum | Kind::Ring | Kind::Etcd => format!("{kind:?}").to_lowercase(),
            _ => format!("{kind:?}"),
        };
        let site = (kind != Kind::Kubernetes).then(|| Site::start(kind));
        stores.push((name, guarantees_of(&site.as_ref().map_or_else(kubernetes_url, Site::url))));
    }
    let expected: Vec<_> = stores.iter().map(|(store, guarantees)| row(store, guarantees)).collect();
    assert_eq!(rows(HEADING), expected, "the rows should be:\n{}", expected.join("\n"));
    for (store, guarantees) in &stores {
        let start = format!("| {store} | {} |", if guarantees.all_modes { "yes" } else { "no" });
        assert!(rows("## Modes by store").iter().any(|row| row.starts_with(&start)), "no row {start}");
    }
}

#[test]
fn failure_table_gives_a_linked_verdict_for_every_store() {
    let rows = rows("## Failures by store");
    assert_eq!(rows.len(), 11, "one row for each store");
    for row in rows {
        let cells: Vec<_> = row.trim_end_matches(" |").split(" | ").skip(1).collect();
        assert_eq!(cells.len(), 6, "{row}");
        for cell in cells.into_iter().filter(|cell| *cell != "n/a") {
            let (verdict, anchor) =
                cell.split_once("](../reference/failures.md#").unwrap_or_else(|| panic!("no link: {cell}"));
            assert!(
                ["[safe", "[safe if reclaimed", "[safe if noticed", "[**two holders**"].contains(&verdict),
                "not a verdict: {cell}"
            );
            assert!(anchor.ends_with(')') && !anchor.contains(' '), "more than a verdict: {cell}");
        }
    }
}

fn cells(row: &str) -> Vec<&str> {
    row.trim_matches(['|', ' ']).split(" | ").collect()
}

#[test]
fn every_promise_of_safety_has_a_test() {
    let page = read("crates/leasehold/tests/guarantees.md");
    let tested: Vec<_> = page.lines().filter(|line| line.starts_with("| ")).skip(1).map(cells).collect();
    let failures = cells(PAGES[0].lines().find(|line| line.starts_with("| store | server down")).unwrap());
    for row in rows("## Failures by store").into_iter().map(cells) {
        let store = row[0].split(|c: char| !c.is_alphabetic()).find(|word| !word.is_empty()).unwrap();
        for (failure, verdict) in failures.iter().zip(&row).skip(1) {
            let is_promise = verdict.starts_with("[safe") || verdict.contains(" without ");
            let covers = |it: &Vec<&str>| it[0] == store && it[1].split(", ").any(|it| it == *failure);
            assert!(!is_promise || tested.iter().any(covers), "no test is named for {store}: {failure}");
        }
    }
    for name in tested.iter().flat_map(|row| row[2].split(", ")) {
        assert!(is_test(name.trim_matches('`')), "there is no test {name}");
    }
}
