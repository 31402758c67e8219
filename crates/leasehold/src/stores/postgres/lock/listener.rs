//! Receives notifications, and tests whether they arrive at all.
//!
//! Behind a pooler in transaction mode `LISTEN` succeeds, but a notification reaches only the client that is
//! using the listening backend at that moment. The test notification is therefore sent from a second
//! connection, while the listening connection is idle.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;
use tokio_postgres::types::Type;

use crate::clock;
use crate::stores::postgres::client::error::FULL_POOL;
use crate::stores::postgres::client::{Connection, Event};
use crate::stores::postgres::format::rows::{column, malformed};
use crate::stores::postgres::state::shared::StoreContext;
use crate::types::{Check, Result};

/// How long the listening connection stays idle after the test notification.
const PROBE_WAIT: Duration = Duration::from_millis(200);
/// The pause after a test that could not be completed, for example for lack of a free connection.
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(3);

pub(crate) struct Listener {
    shared: Arc<StoreContext>,
    events: UnboundedReceiver<Event>,
    has_probe_arrived: bool,
    /// Whether the current connection has been tested.
    is_tested: bool,
    /// Whether the first test found a pooler. If so, the test is never repeated, because a connection that is
    /// in use can pass it by chance.
    is_pooled: bool,
}

impl Listener {
    /// Tests the connection, which must not be in use yet.
    pub(crate) async fn start(shared: Arc<StoreContext>) -> Self {
        let events = shared.connector.take_events();
        let mut listener =
            Self { shared, events, has_probe_arrived: false, is_tested: false, is_pooled: false };
        let tested = listener.probe().await;
        listener.is_pooled = tested.is_ok() && listener.is_tested && !listener.has_probe_arrived;
        if tested.is_err_and(|error| error.advice() == Some(FULL_POOL)) {
            let found = "a second connection got no reply, so a job that uses this database may hang too";
            listener.shared.connector.config.warn(Check("pooler").warning(found, FULL_POOL));
        }
        listener
    }

    /// Dispatches events, and tests each new connection once there are waiters.
    pub(crate) async fn run(mut self) {
        let shared = self.shared.clone();
        loop {
            self.dispatch_during(shared.push_needed.notified()).await;
            if !self.is_tested
                && !self.is_pooled
                && let Err(error) = self.probe().await
            {
                tracing::debug!(%error, "could not test notifications; waiters poll");
                self.dispatch_during(clock::sleep(PROBE_RETRY_DELAY)).await;
            }
        }
    }

    async fn probe(&mut self) -> Result<()> {
        let shared = self.shared.clone();
        self.has_probe_arrived = false;
        let (connection, is_backend_shared) = self.dispatch_during(Box::pin(send_probe(&shared))).await?;
        if !is_backend_shared {
            self.wait_for_probe().await;
        }
        if !self.has_probe_arrived {
            // However slow a backend is, it delivers pending notifications before it ends a statement.
            self.dispatch_during(connection.batch("SELECT", shared.deadline())).await?;
        }
        self.has_probe_arrived &= !is_backend_shared;
        self.is_tested = !connection.is_closed();
        if !self.has_probe_arrived {
            let unlisten = format!("UNLISTEN {}", shared.channel);
            self.dispatch_during(connection.batch(&unlisten, shared.deadline())).await?;
        } else if self.is_tested {
            shared.waiters.enable_push();
        }
        Ok(())
    }

    async fn wait_for_probe(&mut self) {
        let deadline = clock::now().plus(PROBE_WAIT);
        while !self.has_probe_arrived
            && let Some(Some(event)) = clock::timeout_at(deadline, self.events.recv()).await
        {
            self.dispatch(event);
        }
    }

    /// Awaits `work`, and dispatches all events that precede its completion.
    async fn dispatch_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let output = loop {
            tokio::select! {
                biased;
                output = &mut work => break output,
                Some(event) = self.events.recv() => self.dispatch(event),
            }
        };
        while let Ok(event) = self.events.try_recv() {
            self.dispatch(event);
        }
        output
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Notification { payload } if payload == probe_of(&self.shared) => {
                self.has_probe_arrived = true;
            }
            Event::Notification { payload } => self.shared.waiters.handed_off(&payload),
            Event::Disconnected => {
                self.is_tested = false;
                self.shared.waiters.disconnected();
                self.shared.revalidation_needed.notify_one();
            }
        }
    }
}

/// Returns the payload of the test notification. The payload names the channel, because a pooler can deliver
/// the test notifications of other processes.
fn probe_of(shared: &StoreContext) -> String {
    format!("probe {}", shared.channel)
}

/// Returns the listening connection, and whether the sender was given the same backend.
async fn send_probe(shared: &StoreContext) -> Result<(Arc<Connection>, bool)> {
    let (connector, channel) = (&shared.connector, &shared.channel);
    let sender = connector.dedicated().await?;
    let listener = connector.connection(shared.deadline()).await?;
    listener.batch(&format!("LISTEN {channel}"), shared.deadline()).await?;
    let sql = "SELECT pg_notify($1, $2)::text, $1 IN (SELECT pg_listening_channels()) AS is_listening";
    let rows = sender
        .query(sql, &[(channel, Type::TEXT), (&probe_of(shared), Type::TEXT)], shared.deadline())
        .await?;
    Ok((listener, column(rows.first().ok_or_else(malformed)?, "is_listening")?))
}
