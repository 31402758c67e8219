//! Looks up host names, and decides when a server's last address may stand in for its name.
//!
//! See `docs/adr/0035-server-identity.md`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use crate::clock::task::locked;
use crate::clock::{self, net};
use crate::types::{Error, Escaped, Result, is_shortage};

/// A lookup that takes longer counts as hanging, although it continues.
const PATIENCE: Duration = Duration::from_millis(250);
/// How often a caller that waits for a connection checks whether the lookup hangs.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The lookups of one client.
#[derive(Debug, Default)]
pub(crate) struct Resolver(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The names whose latest lookup hangs or has failed temporarily.
    outages: BTreeMap<String, Error>,
    last: Option<Remembered>,
}

/// The server that a name has led to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remembered {
    /// TLS must verify this, and not the address.
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    identity: String,
}

impl Resolver {
    /// The current addresses of a host. It never answers from memory, and the caller limits its time.
    pub(crate) async fn resolve(&self, name: &str, port: u16) -> Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let what = |outcome| format!("the DNS lookup of {} {outcome}", Escaped(name.as_bytes()));
        let outage = |error: Error| {
            let error = error.advise("is the name server reachable?").or_blame_limits();
            locked(&self.0).outages.insert(name.into(), error.clone());
            error
        };
        let mut lookup = pin!(net::resolve(name, port));
        let answer = if let Some(answer) = clock::timeout_at(clock::now().plus(PATIENCE), &mut lookup).await {
            answer
        } else {
            outage(Error::unavailable(what("timed out")));
            lookup.await
        };
        let failed =
            |cause| Error::unavailable(format!("could not connect: {}", what("failed"))).caused_by(cause);
        match answer {
            Ok(addresses) => {
                self.answered(name, &addresses);
                Ok(addresses)
            }
            Err(cause) if is_temporary(&cause) || is_shortage(&cause) => Err(outage(failed(cause))),
            Err(cause) => {
                self.answered(name, &[]);
                Err(failed(cause).advise("is the host name right?"))
            }
        }
    }

    fn answered(&self, name: &str, addresses: &[SocketAddr]) {
        let mut state = locked(&self.0);
        state.outages.remove(name);
        let has_moved = |last: &Remembered| addresses.iter().all(|address| address.ip() != last.address.ip());
        state.last.take_if(|last| last.name == name && has_moved(last));
    }

    /// The error to report in place of a timeout, if DNS does not answer for this name.
    pub(crate) fn outage(&self, name: &str) -> Option<Error> {
        locked(&self.0).outages.get(name).cloned()
    }

    /// Records the server of a new connection by name. One without an `identity` is not remembered.
    pub(crate) fn remember(&self, name: &str, address: SocketAddr, identity: Option<&str>) {
        let identity = identity.filter(|_| is_name(name));
        locked(&self.0).last =
            identity.map(|identity| Remembered { name: name.into(), address, identity: identity.into() });
    }

    /// Call this at any sign that the server has been replaced, such as a refusal to write.
    pub(crate) fn forget(&self) {
        locked(&self.0).last = None;
    }

    /// Checks the `identity` of what has answered at a remembered address. A stranger is not dialled again.
    pub(crate) fn verify(&self, server: &Remembered, identity: Option<&str>) -> Result<()> {
        if identity == Some(server.identity.as_str()) {
            return Ok(());
        }
        locked(&self.0).last.take_if(|last| last == server);
        Err(Error::unavailable(format!("another server now answers at {}", server.address)))
    }

    /// The last server, for as long as DNS does not answer for its name.
    fn stand_in(&self) -> Option<Remembered> {
        let state = locked(&self.0);
        state.last.clone().filter(|last| state.outages.contains_key(&last.name))
    }

    /// Returns the connection `by_name`, or while DNS does not answer, one `by_address`. Only renewals and releases
    /// may use the result: the name may have moved, and a grant would then make a second holder.
    ///
    /// `by_name` is always polled, and should go on in the background, so that the client notices DNS's return.
    /// `by_address` must [`verify`](Self::verify) a new connection. Both must limit their time.
    pub(crate) async fn or_remembered<T, F: Future<Output = Option<T>>>(
        &self,
        by_name: impl Future<Output = Result<T>>,
        by_address: impl FnOnce(Remembered) -> F,
    ) -> Result<T> {
        if locked(&self.0).last.is_none() {
            return by_name.await;
        }
        let mut by_name = pin!(by_name);
        let hanging = async {
            while self.stand_in().is_none() {
                clock::sleep(CHECK_INTERVAL).await;
            }
        };
        let mut fallback = pin!(async {
            let server = self.stand_in()?;
            let connection = by_address(server.clone()).await?;
            // DNS may have answered in the meantime.
            (self.stand_in() == Some(server)).then_some(connection)
        });
        let mut has_failed = false;
        let outcome = tokio::select! {
            biased;
            outcome = &mut by_name => outcome,
            Some(connection) = async {
                hanging.await;
                let connection = fallback.as_mut().await;
                has_failed = connection.is_none();
                connection
            } => return Ok(connection),
        };
        match outcome {
            Err(error) if !has_failed => fallback.await.ok_or(error),
            outcome => outcome,
        }
    }
}

/// Whether connecting to this host needs a lookup.
pub(crate) fn is_name(host: &str) -> bool {
    host.parse::<IpAddr>().is_err()
}

/// Whether this is `EAI_AGAIN`. On Unix the standard library keeps only its text: that of glibc and macOS, or of musl.
/// Any other error of the resolver counts as the answer that the name is gone, which is the safe side.
fn is_temporary(error: &io::Error) -> bool {
    const WSATRY_AGAIN: i32 = 11002;
    let text = error.to_string();
    error.raw_os_error() == Some(WSATRY_AGAIN)
        || ["Temporary failure in name resolution", "Try again"].iter().any(|known| text.ends_with(known))
}
