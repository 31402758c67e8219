//! The Redis store against real servers: the clauses of the contract.

use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::admin::{Holder, Page, Query, Record};
use leasehold::clock;
use leasehold::store::{Acquired, Claim, ClaimId, Fencing, Held, Name, Persistence, Renewal, Store};
use leasehold::stores::redis::{RedisStore, key_names};
use leasehold::{FencingToken, Released};
use pollster::block_on;

use crate::support::redis::renew;
use crate::support::redis_server::{Server, calls, claim, cmd, fresh, granted, hold, store};

const TTL: Duration = Duration::from_secs(30);

async fn busy(store: &RedisStore, claim: &Claim) -> Holder {
    match store.acquire(claim).await.unwrap() {
        Acquired::Busy(holder) => holder,
        other => panic!("not busy: {other:?}"),
    }
}

#[test]
fn lock_is_exclusive_and_acquire_is_idempotent() {
    let (_server, store) = fresh();
    block_on(async {
        let record = Record { host: "h".into(), pid: 7, label: Some("why".into()), ..Record::default() };
        let first = claim("a").with_record(record.encode().into());
        let grant = granted(&store, &first).await;
        assert_eq!((grant.ttl, grant.session), (TTL, 1));
        let again = granted(&store, &first).await;
        assert_eq!(again.token, grant.token);
        assert!(again.ttl <= TTL && again.ttl > TTL / 2);
        let holder = busy(&store, &claim("a")).await;
        assert_eq!((holder.id, holder.token), (Some(first.id), Some(grant.token)));
        assert_eq!(holder.record, Some(record));
        assert!(holder.remaining.unwrap() <= TTL);
        granted(&store, &claim("b")).await;
    });
}

#[test]
fn renewing_never_shortens_and_never_creates() {
    let (server, store) = fresh();
    block_on(async {
        let mut held = hold(&store, &claim("a")).await;
        held.extend = Some(Duration::from_secs(1));
        let Renewal::Renewed(left) = renew(&*store, &held).await else { panic!() };
        assert!(left > TTL / 2, "{left:?}");
        held.extend = None;
        let Renewal::Renewed(left) = renew(&*store, &held).await else { panic!() };
        assert!(left > TTL / 2 && left <= TTL, "{left:?}");
        held.extend = Some(TTL * 2);
        assert_eq!(renew(&*store, &held).await, Renewal::Renewed(TTL * 2));
        let mut raw = server.raw();
        // A key without an expiry is still held, and confirming must not expire it.
        cmd::<i64>(&mut raw, &[b"PERSIST", b"a"]);
        held.extend = None;
        assert!(matches!(store.renew(std::slice::from_ref(&held)).await[0], Ok(Renewal::Renewed(_))));
        assert_eq!(cmd::<i64>(&mut raw, &[b"PTTL", b"a"]), -1);
        held.extend = Some(TTL);
        assert_eq!(renew(&*store, &held).await, Renewal::Renewed(TTL));
        cmd::<i64>(&mut raw, &[b"DEL", b"a"]);
        assert_eq!(renew(&*store, &held).await, Renewal::Lost);
        assert_eq!(cmd::<i64>(&mut raw, &[b"EXISTS", b"a"]), 0);
    });
}

#[test]
fn mixed_batch_of_renewals_gets_individual_results() {
    let (server, store) = fresh();
    block_on(async {
        let mut batch = Vec::new();
        for number in 0..250 {
            batch.push(hold(&store, &claim(format!("n{number}"))).await);
        }
        let mut raw = server.raw();
        let mut expected = vec!["renewed"; 250];
        for number in (0..250).step_by(10) {
            let name = format!("n{number}");
            cmd::<i64>(&mut raw, &[b"DEL", name.as_bytes()]);
            expected[number] = "lost";
            match number / 10 % 4 {
                1 => drop(cmd::<i64>(&mut raw, &[b"RPUSH", name.as_bytes(), b"x"])),
                2 => cmd::<()>(&mut raw, &[b"SET", name.as_bytes(), b"foreign"]),
                3 => {
                    batch[number].extend = Some(Duration::from_millis(1));
                    expected[number] = "invalid";
                }
                _ => {}
            }
        }
        let before = calls(&mut raw, "evalsha") + calls(&mut raw, "eval");
        let replies = store.renew(&batch).await;
        let actual: Vec<_> = replies
            .iter()
            .map(|reply| match reply {
                Ok(Renewal::Renewed(TTL)) => "renewed",
                Ok(Renewal::Lost) => "lost",
                Err(error) if error.kind() == ErrorKind::Invalid => "invalid",
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(actual, expected);
        // One command per hundred locks, sent twice the first time because the script is not loaded yet.
        assert_eq!(calls(&mut raw, "evalsha") + calls(&mut raw, "eval") - before, 6);
        store.renew(&batch).await;
        assert_eq!(calls(&mut raw, "evalsha") + calls(&mut raw, "eval") - before, 9);
        assert!(store.renew(&[]).await.is_empty());
    });
}

#[test]
fn acquire_and_release_take_one_command_each() {
    let (server, store) = fresh();
    block_on(async {
        let warm = hold(&store, &claim("warm")).await;
        let _ = store.release(&warm).await.unwrap();
        let mut raw = server.raw();
        let before = (calls(&mut raw, "evalsha"), calls(&mut raw, "eval"));
        let held = hold(&store, &claim("a")).await;
        let _ = store.release(&held).await.unwrap();
        assert_eq!((calls(&mut raw, "evalsha"), calls(&mut raw, "eval")), (before.0 + 2, before.1));
    });
}

#[test]
fn withdrawn_claim_is_never_granted() {
    let (server, store) = fresh();
    block_on(async {
        let mut late = claim("a");
        late.ttl = Duration::from_secs(10);
        assert_eq!(store.release(&Held::unanswered(&late)).await.unwrap(), Released::NotHeld);
        let error = store.acquire(&late).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert!(error.to_string().contains("withdrawn"), "{error}");
        granted(&store, &claim("a")).await;

        // A claim with an unanswered request also leaves a tombstone. A clean release does not, on any
        // connection.
        let mut mine = hold(&store, &claim("b")).await;
        mine.suspect = true;
        assert_eq!(store.release(&mine).await.unwrap(), Released::Released);
        let mut clean = hold(&store, &claim("c")).await;
        clean.session += 1;
        let _ = store.release(&clean).await.unwrap();
        let mut raw = server.raw();
        let gone = |held: &Held| key_names(b"", &held.name, held.id).unwrap().gone;
        let left: i64 = cmd(&mut raw, &[b"PTTL", &gone(&mine)]);
        assert!(left > 3_500_000 && left <= 3_600_000);
        assert_eq!(cmd::<i64>(&mut raw, &[b"EXISTS", &gone(&clean)]), 0);

        let waiting = claim("d").with_queue(true);
        assert_eq!(store.release(&Held::unanswered(&waiting)).await.unwrap(), Released::NotHeld);
        assert_eq!(store.acquire(&waiting).await.unwrap_err().kind(), ErrorKind::Rejected);
    });
}

#[test]
fn other_libraries_and_leasehold_exclude_each_other() {
    let (server, store) = fresh();
    block_on(async {
        let mut raw = server.raw();
        let theirs = b"0123456789abcdef0123456789abcdef";
        cmd::<()>(&mut raw, &[b"SET", b"a", theirs, b"NX", b"PX", b"20000"]);
        let mine = claim("a");
        let holder = busy(&store, &mine).await;
        assert_eq!(holder.foreign.as_deref(), Some("0123456789abcdef0123456789abcdef"));
        assert!(holder.remaining.unwrap() <= Duration::from_secs(20));
        let held = Held::new(&mine, &granted(&store, &claim("b")).await);
        assert_eq!(store.release(&held).await.unwrap(), Released::HeldByOther);
        cmd::<()>(&mut raw, &[b"SET", b"a", &vec![0xff; 100_000]]);
        let holder = busy(&store, &mine).await;
        assert_eq!((holder.foreign.unwrap(), holder.remaining), ("\\xff".repeat(64), None));
        cmd::<i64>(&mut raw, &[b"DEL", b"a"]);
        granted(&store, &mine).await;
        let taken: Option<String> = cmd(&mut raw, &[b"SET", b"a", theirs, b"NX", b"PX", b"20000"]);
        assert_eq!(taken, None);

        cmd::<()>(&mut raw, &[b"SET", b"new", b"lh2:whatever"]);
        let error = store.acquire(&claim("new")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert!(error.to_string().contains("protocol"), "{error}");
    });
}

#[test]
fn key_of_another_type_is_an_error_and_is_not_modified() {
    let (server, store) = fresh();
    block_on(async {
        let mut raw = server.raw();
        cmd::<i64>(&mut raw, &[b"HSET", b"a", b"uuid:1", b"1"]);
        let mine = claim("a");
        let error = store.acquire(&mine).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert!(error.to_string().contains("Redisson"), "{error}");
        let held = Held::new(&mine, &granted(&store, &claim("b")).await);
        assert_eq!(store.release(&held).await.unwrap(), Released::HeldByOther);
        let Page { items, .. } = store.inspect(&Query::One(mine.name.clone())).await.unwrap();
        assert_eq!(items[0].holder.as_ref().unwrap().foreign.as_deref(), Some("a key of type hash"));

        let keys = key_names(b"", &claim("f").name, ClaimId::from_bytes([0; 16])).unwrap();
        for wrong in [&[b"RPUSH", &keys.fence[..], b"x"], &[b"SET", &keys.fence[..], b"abc"]] {
            cmd::<redis::Value>(&mut raw, wrong);
            let error = store.acquire(&claim("f")).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Rejected);
            assert!(error.to_string().contains("last token"), "{error}");
            assert_eq!(cmd::<i64>(&mut raw, &[b"EXISTS", b"f"]), 0);
            cmd::<i64>(&mut raw, &[b"DEL", &keys.fence]);
        }
        granted(&store, &claim("f")).await;
    });
}

#[test]
fn tokens_grow_despite_data_loss_and_clock_steps() {
    let (server, store) = fresh();
    block_on(async {
        let mut raw = server.raw();
        let mut last = FencingToken::new(0);
        let fence = key_names(b"", &claim("a").name, ClaimId::from_bytes([0; 16])).unwrap().fence;
        for round in 0..5 {
            let held = hold(&store, &claim("a")).await;
            assert!(held.token.unwrap() > last);
            last = held.token.unwrap();
            match round {
                0 => cmd::<()>(&mut raw, &[b"FLUSHALL"]),
                1 => cmd::<()>(&mut raw, &[b"SCRIPT", b"FLUSH"]),
                2 => cmd::<()>(&mut raw, &[b"SET", &fence, b"17"]),
                _ => {}
            }
            if round == 0 {
                assert_eq!(renew(&*store, &held).await, Renewal::Lost);
            }
            let _ = store.release(&held).await.unwrap();
        }
        // Simulate a clock that was a year ahead: tokens then grow by exactly one.
        let ahead = last.get() + 365 * 86_400 * 1_000_000;
        cmd::<()>(&mut raw, &[b"SET", &fence, ahead.to_string().as_bytes()]);
        for more in 1..4 {
            let held = hold(&store, &claim("a")).await;
            assert_eq!(held.token.unwrap().get(), ahead + more);
            let _ = store.release(&held).await.unwrap();
        }
        assert_eq!(cmd::<u64>(&mut raw, &[b"GET", &fence]), ahead + 3);
        let kept: i64 = cmd(&mut raw, &[b"PTTL", &fence]);
        // The token is kept until the clock catches up, plus the usual retention.
        let year = 365 * 86_400_000;
        assert!(kept > year + 86_400_000 && kept <= year + 90_000_000, "{kept}");
        let usual = claim("c");
        granted(&store, &usual).await;
        let fence_of_c = key_names(b"", &usual.name, usual.id).unwrap().fence;
        let kept: i64 = cmd(&mut raw, &[b"PTTL", &fence_of_c]);
        assert!(kept > 4_600_000 && kept <= 4_800_000, "{kept}");
        let mut year = claim("b");
        year.ttl = Duration::from_secs(366 * 86_400);
        granted(&store, &year).await;
        let fence_of_b = key_names(b"", &year.name, year.id).unwrap().fence;
        let kept: i64 = cmd(&mut raw, &[b"PTTL", &fence_of_b]);
        assert!(kept > 2 * 365 * 86_400_000, "{kept}");
        cmd::<()>(&mut raw, &[b"SET", &fence, FencingToken::MAX.to_string().as_bytes()]);
        assert_eq!(store.acquire(&claim("a")).await.unwrap_err().kind(), ErrorKind::Rejected);
    });
}

#[test]
fn last_token_of_a_node_is_kept_for_a_day_after_the_last_grant() {
    let (server, store) = fresh();
    block_on(async {
        let mut raw = server.raw();
        let last = granted(&store, &claim("other")).await.token.get();
        let minute = 60 * 1_000_000;
        let cases: [(u64, Option<u64>); 3] = [
            // Granted seventeen minutes ago, and again now.
            (17 * minute, None),
            // Granted just now, and again with a ballot from a client whose clock is ahead.
            (0, Some(17 * minute)),
            (0, Some(59 * minute)),
        ];
        for (name, (ago, ahead)) in ["a", "b", "c"].into_iter().zip(cases) {
            let mut mine = claim(name);
            mine.on_node = true;
            let fence = key_names(b"", &mine.name, mine.id).unwrap().fence;
            let before = (last - ago).to_string();
            // The previous token's retention is almost over.
            cmd::<()>(&mut raw, &[b"SET", &fence, before.as_bytes(), b"PX", b"3600000"]);
            if let Some(ahead) = ahead {
                mine = mine.with_ballot(FencingToken::new(last + ahead));
            }
            let token = granted(&store, &mine).await.token.get();
            if let Some(ahead) = ahead {
                assert_eq!(token, last + ahead);
            }
            let kept: i64 = cmd(&mut raw, &[b"PTTL", &fence]);
            assert!(kept > 86_400_000, "{name}: {kept}");
            // The holder may raise its token.
            cmd::<i64>(&mut raw, &[b"PEXPIRE", &fence, b"3600000"]);
            let raised = token + 1;
            let mine = mine.with_ballot(FencingToken::new(raised));
            assert_eq!(granted(&store, &mine).await.token.get(), raised);
            let kept: i64 = cmd(&mut raw, &[b"PTTL", &fence]);
            assert!(kept > 86_400_000, "{name}, raised: {kept}");
        }
    });
}

#[test]
fn old_ballot_is_not_accepted_when_only_a_tombstone_is_recorded() {
    let (_server, store) = fresh();
    block_on(async {
        let now = granted(&store, &claim("other")).await.token.get();
        assert_eq!(store.release(&Held::unanswered(&claim("a"))).await.unwrap(), Released::NotHeld);
        let day = 24 * 3600 * 1_000_000;
        let mine = claim("a").with_ballot(FencingToken::new(now - day));
        assert!(granted(&store, &mine).await.token.get() > now);
    });
}

#[test]
fn unusual_names_never_collide_under_any_prefix() {
    let (server, _) = fresh();
    let names: Vec<&[u8]> = vec![
        b"a",
        b"A",
        b"a ",
        b"{a}",
        b"a{}",
        b"{}a",
        b"{",
        b"}",
        b"}{",
        b"a\n",
        b"a\r\nb",
        b"\0",
        b"\xff\xfe",
        b"a:b",
        b"{x}a",
        b"{x}b",
        "\u{202e}a".as_bytes(),
        b"fence:a",
        b"*",
    ];
    block_on(async {
        for prefix in ["", "app:", "%7Bt%7D:", "%0A%FF", "%7B"] {
            let store = store(&format!("{}?prefix={prefix}", server.url())).await.unwrap();
            let mut tokens = Vec::new();
            for name in &names {
                tokens.push(hold(&store, &claim(name)).await);
            }
            let replies = store.renew(&tokens).await;
            assert!(replies.iter().all(|reply| matches!(reply, Ok(Renewal::Renewed(_)))));
            let query = Query::Prefix { prefix: Vec::new(), after: None, limit: 500 };
            let page = store.inspect(&query).await.unwrap();
            let mut sorted = names.clone();
            sorted.sort_unstable();
            assert_eq!(page.items.iter().map(|view| view.name.as_bytes()).collect::<Vec<_>>(), sorted);
            for held in &tokens {
                assert_eq!(store.release(held).await.unwrap(), Released::Released);
            }
        }
        assert_eq!(
            store(&format!("{}?prefix=lease", server.url()))
                .await
                .unwrap()
                .acquire(&claim("hold:x"))
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::Invalid
        );
    });
}

#[test]
fn out_of_range_ttl_or_oversized_record_is_invalid() {
    let (server, store) = fresh();
    block_on(async {
        for ttl in
            [Duration::ZERO, Duration::from_millis(9), Duration::from_secs(367 * 86_400), Duration::MAX]
        {
            let mut odd = claim("a");
            odd.ttl = ttl;
            assert_eq!(store.acquire(&odd).await.unwrap_err().kind(), ErrorKind::Invalid, "{ttl:?}");
        }
        let mut year = claim("a");
        year.ttl = Duration::from_secs(366 * 86_400);
        granted(&store, &year).await;
        let fat = claim("b").with_record("x".repeat(5000).into());
        assert_eq!(store.acquire(&fat).await.unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(cmd::<i64>(&mut server.raw(), &[b"EXISTS", b"b"]), 0);
    });
}

#[test]
fn inspect_reports_current_holders() {
    let (server, store) = fresh();
    block_on(async {
        let mine = claim("a/1").with_record(Record { host: "h".into(), ..Record::default() }.encode().into());
        let held = hold(&store, &mine).await;
        let one = store.inspect(&Query::One(mine.name.clone())).await.unwrap();
        let view = &one.items[0];
        let holder = view.holder.as_ref().unwrap();
        assert_eq!((holder.id, holder.token, view.last_token), (Some(mine.id), held.token, held.token));
        assert_eq!(holder.record.as_ref().unwrap().host, "h");
        let since = Duration::from_micros(holder.since_unix_micros.unwrap());
        assert!(clock::wall().abs_diff(since) < Duration::from_secs(60));
        let free = store.inspect(&Query::One(Name::new("never").unwrap())).await.unwrap();
        assert_eq!((&free.items[0].holder, free.items[0].last_token), (&None, None));

        let list = async |prefix: &str, after: Option<&str>, limit| {
            let after = after.map(|name| Name::new(name).unwrap());
            let query = Query::Prefix { prefix: prefix.into(), after, limit };
            let page = store.inspect(&query).await.unwrap();
            let names: Vec<String> = page.items.iter().map(|view| view.name.to_string()).collect();
            (names, page.next.map(|name| name.to_string()))
        };
        // A lock is listed only after its first renewal.
        assert_eq!(list("", None, 10).await.0, Vec::<String>::new());
        let mut all = vec![held];
        for name in ["a/3", "a/2", "b", "c"] {
            all.push(hold(&store, &claim(name)).await);
        }
        let _ = store.renew(&all).await;
        assert_eq!(
            list("", None, 10).await,
            (["a/1", "a/2", "a/3", "b", "c"].map(String::from).to_vec(), None)
        );
        assert_eq!(list("a/", None, 10).await.0, ["a/1", "a/2", "a/3"]);
        assert_eq!(list("", None, 2).await, (["a/1", "a/2"].map(String::from).to_vec(), Some("a/2".into())));
        assert_eq!(list("", Some("a/2"), 3).await, (["a/3", "b", "c"].map(String::from).to_vec(), None));
        let _ = store.release(&all[1]).await.unwrap();
        let mut raw = server.raw();
        cmd::<()>(&mut raw, &[b"SET", b"c", b"foreign", b"PX", b"9000"]);
        assert_eq!(list("", None, 10).await.0, ["a/1", "a/2", "b", "c"]);
        let page = store.inspect(&Query::Prefix { prefix: "c".into(), after: None, limit: 1 }).await.unwrap();
        assert_eq!(page.items[0].holder.as_ref().unwrap().foreign.as_deref(), Some("foreign"));
        // Listing removes expired entries from the index.
        cmd::<i64>(&mut raw, &[b"ZADD", b"leasehold:index:", b"1", b"old"]);
        assert_eq!(list("", None, 10).await.0.len(), 4);
        assert_eq!(cmd::<Option<f64>>(&mut raw, &[b"ZSCORE", b"leasehold:index:", b"old"]), None);
        assert!(cmd::<i64>(&mut raw, &[b"PTTL", b"leasehold:index:"]) > 0);
    });
}

#[test]
fn pages_of_a_listing_share_a_read_of_the_index_but_a_new_listing_does_not() {
    let (server, store) = fresh();
    let reads = || {
        let stats: String = cmd(&mut server.raw(), &[b"INFO", b"commandstats"]);
        let (_, calls) = stats.split_once("cmdstat_zrangebyscore:calls=").unwrap();
        calls.split(',').next().unwrap().parse::<u32>().unwrap()
    };
    block_on(async {
        let add = async |name: &str| store.renew(&[hold(&store, &claim(name)).await]).await;
        let page = async |after| store.inspect(&Query::Prefix { prefix: Vec::new(), after, limit: 1 }).await;
        let mut names: Vec<_> = (10..50).map(|number| format!("n{number}")).collect();
        for name in &names {
            add(name).await;
        }
        assert!(page(None).await.unwrap().next.is_some());
        names.insert(0, "late".into());
        add("late").await;

        let (before, began, mut seen, mut after) = (reads(), clock::now(), Vec::new(), None);
        while seen.is_empty() || after.is_some() {
            let found = page(after).await.unwrap();
            seen.push(found.items[0].name.to_string());
            after = found.next;
        }
        assert_eq!(seen, names);
        assert!(
            u64::from(reads() - before) <= 2 * (1 + clock::now().since(began).as_secs()),
            "each read has two"
        );
    });
}

#[test]
fn all_keys_of_a_lock_hash_to_the_same_cluster_slot() {
    let server = Server::start(&["--cluster-enabled", "yes"]);
    let mut raw = server.raw();
    let alphabet = [b'{', b'}', b'a', b'b', b'{', b'}', b'\n', 0xff];
    for round in 0..2000_u32 {
        let random = *clock::claim_id().as_bytes();
        let name: Vec<u8> =
            random[..=round as usize % 15].iter().map(|byte| alphabet[usize::from(byte & 7)]).collect();
        let prefix: &[u8] = [&b""[..], b"p:", b"{", b"{t}"][round as usize % 4];
        let keys = key_names(prefix, &Name::new(&name).unwrap(), ClaimId::from_bytes(random)).unwrap();
        let mut slot = |key: &[u8]| cmd::<i64>(&mut raw, &[b"CLUSTER", b"KEYSLOT", key]);
        let expected = slot(&keys.lock);
        assert_eq!(slot(&keys.fence), expected, "{keys:?}");
        assert_eq!(slot(&keys.gone), expected, "{keys:?}");
    }
}

#[test]
fn guarantees_reflect_the_server_configuration() {
    let guarantees = |arguments: &[&str]| {
        let server = Server::start(arguments);
        block_on(store(&server.url())).unwrap().guarantees()
    };
    let plain = guarantees(&[]);
    assert_eq!((plain.fencing, plain.persistence), (Fencing::TimeFloor, Persistence::None));
    assert_eq!((plain.may_evict, plain.lost_at_failover, plain.fifo), (false, false, true));
    assert!(!guarantees(&["--rename-command", "HELLO", ""]).fifo, "a queue needs push messages");
    assert!(plain.server.contains("Redis ") || plain.server.contains("Valkey "), "{}", plain.server);
    assert_eq!(guarantees(&["--appendonly", "yes"]).persistence, Persistence::Log);
    assert_eq!(
        guarantees(&["--appendonly", "yes", "--appendfsync", "always"]).persistence,
        Persistence::Durable
    );
    assert_eq!(guarantees(&["--save", "60 1"]).persistence, Persistence::Snapshot);
    assert!(guarantees(&["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"]).may_evict);
}

#[test]
fn release_fails_if_its_tombstone_cannot_be_written() {
    let (server, store) = fresh();
    let mut raw = server.raw();
    let mine = claim("a");
    cmd::<()>(&mut raw, &[b"CONFIG", b"SET", b"maxmemory", b"1"]);
    block_on(async {
        let error = store.release(&Held::unanswered(&mine)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        cmd::<()>(&mut raw, &[b"CONFIG", b"SET", b"maxmemory", b"0"]);
        assert_eq!(store.release(&Held::unanswered(&mine)).await.unwrap(), Released::NotHeld);
        assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Rejected, "withdrawn");
    });
}
