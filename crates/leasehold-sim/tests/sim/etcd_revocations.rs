//! A revocation on etcd whose write is reported as failed, and may have been applied.
//!
//! A revocation reads the lock, asks for a lease, and then writes.

use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::clock::sleep;
use leasehold::store::{Claim, Held, Renewal, Revoked};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::network::take_down;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};

use crate::claims::{claim, take};
use crate::etcd::{name, step};
use crate::etcd_doubtful_keys::on_two;
use crate::setup::holders;

const TTL: Duration = secs(60);

/// A hold, and a claim that is to replace it.
async fn hold(holder: &Process) -> (Held, Claim) {
    (take(&*holder.store, &claim("a", TTL)).await, claim("a", TTL))
}

#[test]
fn revocation_that_a_full_database_refuses_leaves_the_holder_alone() {
    on_two(async |etcd, operator, holder| {
        let ((held, by), leases) = (hold(holder).await, etcd.leases());
        let mut call = operator.store.revoke(&held, &by);
        step(&mut call).await;
        step(&mut call).await;
        assert_eq!(etcd.leases(), leases + 1);
        etcd.set_full(true);
        assert_eq!(call.await.unwrap_err().kind(), ErrorKind::Rejected);
        sleep(ms(100)).await;
        assert_eq!((holders(etcd, &name()), etcd.leases()), (vec![held.id], leases));
    });
}

#[test]
fn revocation_that_fills_the_database_is_reported_as_done_or_as_unknown() {
    for can_check in [true, false] {
        on_two(async move |etcd, operator, holder| {
            let (held, by) = hold(holder).await;
            let mut call = operator.store.revoke(&held, &by);
            step(&mut call).await;
            step(&mut call).await;
            etcd.exhaust_space();
            step(&mut call).await;
            if can_check {
                assert!(matches!(call.await, Ok(Revoked::Revoked(left)) if left > TTL / 2));
            } else {
                take_down(etcd.servers()[0], secs(20));
                assert_eq!(call.await.unwrap_err().kind(), ErrorKind::Unknown);
            }
            sleep(secs(25)).await;
            assert_eq!(holders(etcd, &name()), [by.id], "the lock is free before the delay has passed");
            assert!(!matches!(holder.store.renew(&[held]).await[..], [Ok(Renewal::Renewed(_))]));
        });
    }
}

#[test]
fn repeated_revocation_promises_no_delay_if_its_lease_has_just_ended() {
    on_two(async |etcd, operator, holder| {
        let (held, _) = hold(holder).await;
        let by = claim("a", secs(7));
        assert!(matches!(operator.store.revoke(&held, &by).await, Ok(Revoked::Revoked(_))));
        let mut again = operator.store.revoke(&held, &by);
        step(&mut again).await;
        assert_eq!(etcd.revoke_leases(7), 1);
        let error = again.await.unwrap_err();
        assert!(error.is_transient() && error.to_string().contains("is expiring"), "{error}");
        assert_eq!(etcd.holds(&name()), []);
    });
}
