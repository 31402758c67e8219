//! Lazy connections, where Consul's limits are unknown until first use.

use std::time::Duration;

use leasehold::Connector;
use leasehold::admin::Record;
use leasehold_chaos::consul::ConsulAgent;
use pollster::block_on;

#[test]
fn note_written_on_first_use_is_capped_at_the_maximum_ttl() {
    let agent = ConsulAgent::start();
    let (day, url) = (Duration::from_secs(24 * 3600), agent.url());
    for url in [url.clone(), format!("ring:?node={url}/a&node={url}/b")] {
        let locks = Connector::new(&url).connect_lazy().unwrap();
        block_on(locks.write_note("bill", "done", &Record::default(), 30 * day)).unwrap();
        let left = block_on(locks.note("bill", "done")).unwrap().unwrap().remaining;
        assert!(left.is_none_or(|left| left <= day), "{url}: {left:?}");
    }
}

#[test]
fn durable_note_written_on_first_use_outlasts_the_maximum_ttl() {
    let agent = ConsulAgent::start();
    let (day, url) = (Duration::from_secs(24 * 3600), agent.url());
    let ring = format!("ring:?node={url}/a%3Fdurable_jobs=yes&node={url}/b%3Fdurable_jobs=yes");
    for url in [format!("{url}?durable_jobs=yes"), ring] {
        let locks = Connector::new(&url).connect_lazy().unwrap();
        block_on(locks.write_note("bill", "done", &Record::default(), 30 * day)).unwrap();
        let left = block_on(locks.note("bill", "done")).unwrap().unwrap().remaining;
        assert!(left.is_some_and(|left| left > 29 * day), "{url}: {left:?}");
    }
}
