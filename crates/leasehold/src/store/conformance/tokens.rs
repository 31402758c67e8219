//! The clause about fencing tokens.

use super::helpers::{
    TTL, claim, expect_busy, expect_grant, expect_short_grant, is_slow, release, renew, short_claim,
    unique_name, unlock, view, wait_for_expiry, wait_for_hand_off,
};
use crate::store::Store;
use crate::types::{ErrorKind, FencingToken, Held, Renewal};

/// Clause 7: each grant of a name has a larger token than every earlier one.
pub async fn tokens_grow(store: &dyn Store) {
    let (name, other) = (unique_name("tokens"), unique_name("other-tokens"));
    let mut last = FencingToken::new(0);
    for round in 0..if is_slow(store) { 5 } else { 12 } {
        // Mix releases and expiries, with grants of another name in between.
        let expires = round % 4 == 3;
        let mut mine = if expires { short_claim(store, &name, 100) } else { claim(&name, TTL) };
        let (grant, _) = expect_short_grant(store, &mut mine).await;
        assert!(grant.token > last, "{} after {last}", grant.token);
        assert!(grant.token.get() <= FencingToken::MAX);
        last = grant.token;
        if expires {
            let grant = wait_for_expiry(store, &name, mine.ttl).await;
            assert!(grant.token > last);
            last = grant.token;
        } else {
            unlock(store, &Held::new(&mine, &grant)).await;
        }
        let mut in_between = short_claim(store, &other, 100);
        let (grant, _) = expect_short_grant(store, &mut in_between).await;
        if is_slow(store) {
            unlock(store, &Held::new(&in_between, &grant)).await;
        } else {
            wait_for_expiry(store, &other, in_between.ttl).await;
        }
    }
    if store.guarantees().takes_ballots {
        token_blocks_are_reserved(store).await;
        ballots_are_accepted(store).await;
    } else {
        ballots_are_ignored(store).await;
    }
}

/// A store whose tokens are its revision numbers ignores ballots and rejects token blocks.
async fn ballots_are_ignored(store: &dyn Store) {
    let name = unique_name("own-tokens");
    let first = claim(&name, TTL);
    let token = expect_grant(store, &first).await.token;
    let raised = expect_grant(store, &first.clone().with_ballot(FencingToken::new(token.get() + 7))).await;
    assert_eq!(raised.token, token, "a store without ballots raised a token");
    unlock(store, &Held::new(&first, &raised)).await;
    for proposed in [1, token.get() + 1_000_000, FencingToken::MAX] {
        let mine = claim(&name, TTL).with_ballot(FencingToken::new(proposed));
        let grant = expect_grant(store, &mine).await;
        assert!(grant.token > token && grant.token.get() != proposed, "{proposed}: {}", grant.token);
        unlock(store, &Held::new(&mine, &grant)).await;
    }
    let block = store.acquire(&claim(&name, TTL).with_tokens(10)).await;
    assert!(matches!(&block, Err(error) if error.kind() == ErrorKind::Unsupported), "{block:?}");
    let next = claim(&name, TTL);
    let grant = expect_grant(store, &next).await;
    unlock(store, &Held::new(&next, &grant)).await;
}

/// A ballot is accepted if it exceeds the last token and is not far ahead of the clock. A holder can raise
/// its token this way, but never lower it.
async fn ballots_are_accepted(store: &dyn Store) {
    let name = unique_name("proposed");
    let mut last = expect_grant(store, &claim(&name, TTL)).await.token;
    let name = unique_name("proposed-again");
    let minute = 60_000_000;
    // First without a previous token, then with one.
    for _ in 0..2 {
        let mine = claim(&name, TTL).with_ballot(FencingToken::new(last.get() + minute));
        let grant = expect_grant(store, &mine).await;
        assert_eq!(Some(grant.token), mine.ballot, "a valid ballot was ignored");
        let again = expect_grant(store, &mine).await;
        assert_eq!(again.token, grant.token, "the same proposal again changes nothing");
        let raised = mine.clone().with_ballot(FencingToken::new(grant.token.get() + 7));
        let raised = expect_grant(store, &raised).await;
        assert_eq!(raised.token.get(), grant.token.get() + 7, "the holder's token was not raised");
        assert!(raised.ttl <= TTL, "raising must not add time");
        let held = Held::new(&mine, &raised);
        assert_eq!(renew(store, &Held::new(&mine, &grant)).await, Renewal::Lost, "the old token");
        assert!(matches!(renew(store, &held).await, Renewal::Renewed(_)));
        for rejected in [grant.token.get(), raised.token.get() + 7200 * 1_000_000] {
            let stays = expect_grant(store, &mine.clone().with_ballot(FencingToken::new(rejected))).await;
            assert_eq!(stays.token, raised.token, "{rejected} was proposed");
        }
        let mut holder = expect_busy(store, &claim(&name, TTL)).await;
        if store.guarantees().is_quorum {
            // The first nodes to refuse a claim may have missed the raise.
            holder = view(store, &name).await.holder;
        }
        assert!(holder.is_none_or(|holder| holder.token == Some(raised.token)));
        unlock(store, &held).await;
        last = raised.token;
    }
    // If the last token is unknown, an old ballot might repeat an earlier token.
    let unknown = claim(&unique_name("proposed-old"), TTL)
        .with_ballot(FencingToken::new(last.get() - 7200 * 1_000_000));
    let grant = expect_grant(store, &unknown).await;
    assert!(grant.token.get() > last.get() - 3600 * 1_000_000, "an old ballot was accepted: {}", grant.token);
    unlock(store, &Held::new(&unknown, &grant)).await;
    // Ballots that are too small or too far ahead are ignored.
    for proposed in [1, last.get(), last.get() + 7200 * 1_000_000, FencingToken::MAX] {
        let mine = claim(&name, TTL).with_ballot(FencingToken::new(proposed));
        let grant = expect_grant(store, &mine).await;
        assert!(grant.token > last && grant.token.get() < last.get() + minute, "{proposed}: {}", grant.token);
        unlock(store, &Held::new(&mine, &grant)).await;
        last = grant.token;
    }
    let block = claim(&name, TTL).with_tokens(10).with_ballot(FencingToken::new(last.get() + 100));
    let first = expect_grant(store, &block).await;
    assert_eq!(Some(first.token), block.ballot);
    let raised =
        expect_grant(store, &block.clone().with_ballot(FencingToken::new(first.token.get() + 100))).await;
    // A ballot within the claim's own block is already used.
    let inside =
        expect_grant(store, &block.clone().with_ballot(FencingToken::new(raised.token.get() + 5))).await;
    assert_eq!(inside.token, raised.token);
    unlock(store, &Held::new(&block, &raised)).await;
    let next = expect_grant(store, &claim(&name, TTL)).await;
    assert!(next.token.get() >= first.token.get() + 110, "{} within a raised block", next.token);
}

/// No other grant gets a token from a reserved block.
async fn token_blocks_are_reserved(store: &dyn Store) {
    let name = unique_name("block");
    let mine = claim(&name, TTL).with_tokens(10);
    let grant = expect_grant(store, &mine).await;
    let next = claim(&name, TTL).with_queue(true).with_tokens(3);
    expect_busy(store, &next).await;
    release(store, &Held::new(&mine, &grant)).await;
    let second = wait_for_hand_off(store, &next).await;
    assert!(second.token.get() >= grant.token.get() + 10, "{} after ten from {}", second.token, grant.token);
    release(store, &Held::new(&next, &second)).await;
    let last = expect_grant(store, &claim(&name, TTL)).await;
    assert!(last.token.get() >= second.token.get() + 3, "{} after three from {}", last.token, second.token);
}
