//! The code of `docs/guides/web-service.md`, under axum.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::{Mutex, mpsc};

use futures_util::future::{BoxFuture, FutureExt as _};
use leasehold_chaos::{WAIT_TIMEOUT, eventually, http};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use crate::sweep;

// The page shows the imports from here on.
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use leasehold::{ErrorKind, FencingToken, Locks};
use tokio::net::TcpListener;

#[derive(Clone)]
struct App {
    locks: Locks,
    shop: Arc<Shop>,
}

// Adds the order to the log of this request. Every argument that is not skipped is logged, so skip any secret.
#[tracing::instrument(skip(app))]
async fn pay(State(app): State<App>, Path(order): Path<u64>) -> StatusCode {
    match charge(app, order).await {
        Ok(()) => StatusCode::OK,
        Err(error) if is_busy(&error) => StatusCode::CONFLICT,
        Err(error) => {
            tracing::error!(order, %error, "the payment failed");
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}

async fn charge(app: App, order: u64) -> anyhow::Result<()> {
    let lock = app.locks.mutex(format!("lock:order:{order}")).label("pay-order"); // for `leasehold show`
    let guard = lock.max_wait(Duration::from_secs(5)).max_queue(10).lock().await?;
    guard.spawn(async move |held| app.shop.charge_unless_paid(order, held.fencing_token()).await).await
}

fn is_busy(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref().map(leasehold::Error::kind), Some(ErrorKind::Busy | ErrorKind::QueueFull))
}

#[expect(clippy::disallowed_methods, reason = "an application may use tokio's timer")]
async fn serve(
    url: String,
    shop: Arc<Shop>,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> anyhow::Result<()> {
    let locks = leasehold::connect(&url).await?;
    let app = App { locks: locks.clone(), shop };
    let routes = Router::new().route("/orders/{order}/pay", post(pay)).with_state(app);

    axum::serve(listener, routes).with_graceful_shutdown(shutdown).await?;
    // Waits for the payments whose clients have gone, and for the releases.
    let _ = tokio::time::timeout(Duration::from_secs(20), locks.close()).await;
    Ok(())
}

type Charge = BoxFuture<'static, anyhow::Result<()>>;

struct Shop(Box<dyn Fn(u64) -> Charge + Send + Sync>);

impl Shop {
    async fn charge_unless_paid(&self, order: u64, _: FencingToken) -> anyhow::Result<()> {
        self.0(order).await
    }
}

/// A payment provider whose charges take until the test lets them finish.
struct Provider {
    charges: Mutex<Vec<u64>>,
    begun: mpsc::Sender<mpsc::Sender<()>>,
}

impl Provider {
    fn into_shop(self: Arc<Self>) -> Shop {
        Shop(Box::new(move |order| {
            let provider = self.clone();
            async move { spawn_blocking(move || provider.charge_unless_paid(order)).await? }.boxed()
        }))
    }

    fn charge_unless_paid(&self, order: u64) -> anyhow::Result<()> {
        if !self.charges.lock().unwrap().contains(&order) {
            let (finish, finished) = mpsc::channel();
            self.begun.send(finish)?;
            finished.recv_timeout(WAIT_TIMEOUT)?;
            self.charges.lock().unwrap().push(order);
        }
        Ok(())
    }
}

#[test]
fn order_is_charged_once_despite_a_retry_and_a_shutdown() -> anyhow::Result<()> {
    let (runtime, (_folder, url)) = (tokio::runtime::Runtime::new()?, crate::examples::sqlite());
    let ((begun, charges), (stop, stopped)) = (mpsc::channel(), oneshot::channel::<()>());
    let provider = Arc::new(Provider { charges: Mutex::default(), begun });
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
    let (address, observer) = (listener.local_addr()?, leasehold::blocking::connect(&url)?);
    let serving = serve(url, Arc::new(provider.clone().into_shop()), listener, async { drop(stopped.await) });
    let server =
        runtime.spawn(async move { serving.await.map(|()| provider.charges.lock().unwrap().clone()) });
    let hang_up_while_charging = |order: u64| {
        let mut client = TcpStream::connect(address)?;
        write!(client, "POST /orders/{order}/pay HTTP/1.1\r\nhost: shop\r\n\r\n")?;
        let finish = charges.recv_timeout(WAIT_TIMEOUT)?;
        client.shutdown(std::net::Shutdown::Write)?;
        // The server closes its side when it drops the handler.
        client.set_read_timeout(Some(WAIT_TIMEOUT))?;
        assert_eq!(std::io::read_to_string(client)?, "");
        anyhow::Ok(finish)
    };

    let first = hang_up_while_charging(1)?;
    let pay = move |_| http::request(address.port(), "POST", "/orders/1/pay", &[], "").unwrap().status;
    // On a slow machine, the wait can run out.
    let retry = std::thread::spawn(move || (0..10).map(pay).find(|status| *status != 409));
    eventually("the retry waits", || observer.show("lock:order:1").unwrap().waiters == 1);
    let second = hang_up_while_charging(2)?;
    first.send(())?;
    assert_eq!(retry.join().unwrap(), Some(200));

    drop(stop);
    eventually("the server takes no more requests", || TcpStream::connect(address).is_err());
    assert!(observer.show("lock:order:2")?.holder.is_some());
    second.send(())?;
    eventually("the server ends", || server.is_finished());
    assert_eq!(runtime.block_on(server)??, [1, 2]);
    assert!(observer.show("lock:order:2")?.holder.is_none());
    Ok(())
}

#[test]
fn payment_survives_in_a_handler() {
    sweep::handler("lock:order:7", &[], async |locks, ledger| {
        let shop = Arc::new(Shop(Box::new(move |_| ledger.clone().write_once().boxed())));
        pay(State(App { locks, shop }), Path(7)).await.is_success()
    });
}
