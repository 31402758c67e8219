//! The code of `docs/guides/web-service.md`, under axum.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::{Mutex, mpsc};

use leasehold_chaos::{WAIT_TIMEOUT, eventually, http};
use tokio::sync::oneshot;

// The page shows the imports from here on.
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use leasehold::{ErrorKind, FencingToken, Locks};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

#[derive(Clone)]
struct App {
    locks: Locks,
    shop: Arc<Shop>,
    /// Each task holds a receiver, so that the shutdown can wait for it.
    tasks: watch::Sender<()>,
}

async fn pay(State(app): State<App>, Path(order): Path<u64>) -> StatusCode {
    let running = app.tasks.subscribe();
    // A task of its own, which goes on if the client hangs up.
    let payment = tokio::spawn(async move {
        let _running = running;
        match charge(app, order).await {
            Ok(()) => StatusCode::OK,
            Err(error) if is_busy(&error) => StatusCode::CONFLICT,
            Err(error) => {
                tracing::error!(order, %error, "the payment failed");
                StatusCode::SERVICE_UNAVAILABLE
            }
        }
    });
    payment.await.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

async fn charge(app: App, order: u64) -> anyhow::Result<()> {
    let lock = app.locks.mutex(format!("lock:order:{order}")).max_wait(Duration::from_secs(5)).max_queue(10);
    let charging = lock.run(async move |held| {
        let token = held.fencing_token();
        spawn_blocking(move || app.shop.charge_unless_paid(order, token)).await?
    });
    charging.await?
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
    let app = App { locks, shop, tasks: watch::Sender::new(()) };
    let routes = Router::new().route("/orders/{order}/pay", post(pay)).with_state(app.clone());

    axum::serve(listener, routes).with_graceful_shutdown(shutdown).await?; // 1. take no more requests
    app.tasks.closed().await; // 2. await the tasks, also those whose clients have gone
    let _ = tokio::time::timeout(Duration::from_secs(5), app.locks.close()).await; // 3. finish the releases
    Ok(())
}

/// A shop whose charges take until the test lets them finish.
struct Shop {
    charges: Mutex<Vec<u64>>,
    begun: mpsc::Sender<mpsc::Sender<()>>,
}

impl Shop {
    fn charge_unless_paid(&self, order: u64, _: FencingToken) -> anyhow::Result<()> {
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
    let shop = Arc::new(Shop { charges: Mutex::default(), begun });
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
    let (address, observer) = (listener.local_addr()?, leasehold::blocking::connect(&url)?);
    let serving = serve(url, shop.clone(), listener, async { drop(stopped.await) });
    let server = runtime.spawn(async move { serving.await.map(|()| shop.charges.lock().unwrap().clone()) });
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
