//! Lazy connections, where Consul's limits are unknown until first use.

use std::time::Duration;

use leasehold::Connector;
use leasehold::admin::Record;
use leasehold_chaos::consul::ConsulAgent;
use pollster::block_on;

#[test]
fn durable_note_written_on_first_use_outlasts_the_maximum_ttl() {
    let agent = ConsulAgent::start();
    let (day, url) = (Duration::from_secs(24 * 3600), agent.url());
    let ring = format!("ring:?node={url}/a&node={url}/b");
    for url in [url, ring] {
        let locks = Connector::new(&url).connect_lazy().unwrap();
        block_on(locks.write_note("bill", "done", &Record::default(), 30 * day)).unwrap();
        let left = block_on(locks.note("bill", "done")).unwrap().unwrap().remaining;
        assert!(left.is_some_and(|left| left > 29 * day), "{url}: {left:?}");
    }
}
