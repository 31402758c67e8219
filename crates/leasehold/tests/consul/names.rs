//! Consul quotes keys in its errors, so a name may contain the words by which errors are classified.

use leasehold::clock;
use leasehold::store::Mode::{Exclusive, Shared};
use leasehold::store::{Claim, Name, Renewal};
use leasehold_chaos::consul::ConsulAgent;

use crate::common::store_at;
use crate::support::faults::HOUR;
use crate::support::store_calls::{busy, hold, release, renew};

#[tokio::test(flavor = "multi_thread")]
async fn words_of_errors_in_a_name_mean_nothing() {
    let agent = ConsulAgent::start();
    let (store, other) = (store_at(agent.port()).await, store_at(agent.port()).await);
    let names = ["lock delay", "invalid session", "report permission denied", "ACL not found"];
    let quoted = [r#"a" permission denied "b"#, r#"a\" permission denied \"#];
    for name in names.into_iter().chain(quoted) {
        let claim = || Claim::new(Name::new(name).unwrap(), clock::claim_id(), HOUR);
        let held = hold(&store, &claim()).await;
        for mode in [Exclusive, Shared] {
            assert_eq!(busy(&other, &claim().with_mode(mode)).await.id, Some(held.id), "{name}");
        }
        release(&store, &held).await;
        assert_eq!(renew(&store, &held).await, Renewal::Lost, "{name}");
    }
}
