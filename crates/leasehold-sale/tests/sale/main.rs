//! Runs the README's first example as an axum handler in two replicas, and counts the coupons in PostgreSQL.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod replica;
mod shop;

use std::fs;
use std::path::Path;

use leasehold_chaos::eventually;

use crate::replica::Answer;
use crate::shop::{LOCK, Shop, serve_crowd};

const STOCK: usize = 10;

/// The lines between each `begin` and the next `end`.
fn blocks(file: &str, begin: &str, end: &str) -> Vec<String> {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap();
    text.split(begin).skip(1).map(|rest| rest.split_once(end).unwrap().0.to_owned()).collect()
}

/// The lines of a block, without indentation and comments.
fn code(block: &str) -> Vec<&str> {
    let lines = block.lines().map(|line| line.split_once("// ").map_or(line, |(code, _)| code).trim());
    lines.filter(|line| !line.is_empty()).collect()
}

#[test]
fn replicas_run_the_example_of_the_readme() {
    let printed = blocks("../../README.md", "```rust\n", "```");
    let tested = blocks("src/readme.rs", "// README begins\n", "// README ends\n").concat();
    assert_eq!(code(&tested), code(&printed[0]), "copy the example to crates/leasehold-sale/src/readme.rs");
}

#[test]
fn crowd_gets_exactly_the_stock() {
    let shop = Shop::open("readme");
    serve_crowd("buyer", 3 * STOCK, &[shop.first.door, shop.second.door]);
    assert_eq!(shop.buyers().len(), STOCK);
}

#[test]
fn hang_up_during_the_last_insert_does_not_oversell() {
    let shop = Shop::open("readme");
    let insert = shop.sell_until_the_tenth_buyer_hangs_up();
    let rival = shop.second.door.ask("rival");
    shop.finish_sale(insert);
    assert_eq!(shop.buyers().len(), STOCK, "{:?}", shop.buyers());
    assert_eq!(rival, Answer::TryAgain);
}

#[test]
fn hang_up_and_sigterm_during_the_last_insert_do_not_oversell() {
    let mut shop = Shop::open("readme");
    let insert = shop.sell_until_the_tenth_buyer_hangs_up();
    shop.first.terminate();
    let rival = shop.second.door.ask("rival");
    assert!(shop.first.is_running(), "the replica must wait for its insert");
    shop.finish_sale(insert);
    assert_eq!(shop.buyers().len(), STOCK, "{:?}", shop.buyers());
    assert_eq!(rival, Answer::TryAgain);
    assert!(shop.first.exit_status().success());
}

#[test]
fn control_oversells_after_a_hang_up() {
    let shop = Shop::open("control");
    let insert = shop.sell_until_the_tenth_buyer_hangs_up();
    shop.second.door.ask("rival");
    shop.finish_sale(insert);
    assert_eq!(shop.buyers().len(), STOCK + 1, "{:?}", shop.buyers());
}

#[test]
fn control_oversells_after_a_hang_up_and_sigterm() {
    let mut shop = Shop::open("control");
    let insert = shop.sell_until_the_tenth_buyer_hangs_up();
    shop.first.terminate();
    assert!(shop.first.exit_status().success());
    shop.second.door.ask("rival");
    shop.finish_sale(insert);
    assert_eq!(shop.buyers().len(), STOCK + 1, "{:?}", shop.buyers());
}

#[test]
fn buyer_who_leaves_while_waiting_leaves_the_queue_and_gets_nothing() {
    let shop = Shop::open("readme");
    let holder = shop.locks.mutex(LOCK).lock().unwrap();
    shop.first.door.hang_up("leaver-1", || shop.lock().waiters > 0);
    eventually("the queue is empty", || shop.lock().waiters == 0);

    // A wait that outlived its buyer would also have left the queue by now, at its limit. So the second buyer's
    // turn comes right after the hang-up.
    shop.first.door.hang_up("leaver-2", || shop.lock().waiters > 0);
    holder.unlock().unwrap();
    shop.second.door.buy("stayer");
    assert_eq!(shop.buyers(), ["stayer"]);
}
