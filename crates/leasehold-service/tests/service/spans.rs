//! The library's own tests have no subscriber that knows the current span.

use tracing::{Instrument as _, Span};

#[tokio::test]
async fn spawned_work_has_the_span_of_its_request() {
    let _default = tracing::subscriber::set_default(tracing_subscriber::registry());
    let (locks, request) = (leasehold::connect("memory:").await.unwrap(), tracing::info_span!("request"));
    let guard = locks.mutex("a").lock().await.unwrap();
    let working = request.in_scope(|| guard.spawn(async |_| Ok::<_, leasehold::Error>(Span::current().id())));
    let seen = working.instrument(tracing::info_span!("another")).await.unwrap();
    assert_eq!(seen, Some(request.id().unwrap()));
}
