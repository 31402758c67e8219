//! The transaction of a renewal fails.

use leasehold::store::Store;
use pollster::block_on;

use crate::common::{LONG, claim, execute, is_busy, is_lost, open, take, temp_path};

#[test]
fn failed_transaction_neither_renews_nor_loses_any_lock_of_its_batch() {
    let (_directory, path) = temp_path();
    let store = open(&path);
    let mut batch = ["a", "b"].map(|name| take(&store, &claim(name)));
    for held in &mut batch {
        held.extend = Some(LONG * 2);
    }
    execute(&path, "ALTER TABLE locks RENAME TO moved");
    let replies = block_on(store.renew(&batch));
    assert!(matches!(replies[..], [Err(_), Err(_)]), "{replies:?}");
    execute(&path, "ALTER TABLE moved RENAME TO locks");
    assert!(is_busy(&open(&path), "a"));
    assert!(batch.iter().all(|held| !is_lost(&store, held)));
}
