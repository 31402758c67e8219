//! The token of a store that has no login. It is fetched again when the server no longer knows it.

use std::sync::Arc;
use std::time::Duration;

use reqwest::header::HeaderValue;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::store::connect::flight::{Flight, SingleFlight};
use crate::store::connect::login::{Account, Login};
use crate::types::{Error, ErrorKind, Result};

#[derive(Debug)]
pub(crate) struct Token {
    login: Login,
    runtime: Handle,
    /// How long fetching may take.
    limit: Duration,
    header: watch::Sender<Option<HeaderValue>>,
    fetching: SingleFlight<()>,
}

impl Token {
    pub(crate) async fn fetch(login: Login, runtime: Handle, limit: Duration) -> Result<Self> {
        let header = watch::Sender::new(header(login.current(&runtime, limit).await?)?);
        Ok(Self { login, runtime, limit, header, fetching: SingleFlight::default() })
    }

    pub(crate) fn current(&self) -> Option<HeaderValue> {
        self.header.borrow().clone()
    }

    pub(crate) fn can_change(&self) -> bool {
        self.login.can_change()
    }

    /// Returns a token other than `rejected`, if there is one. Fetching continues if the caller gives up, because
    /// it can take longer than any request may.
    ///
    /// # Errors
    /// `Unavailable` if the callback fails, or the file is unusable at the moment.
    pub(crate) async fn replace(
        self: Arc<Self>,
        rejected: Option<HeaderValue>,
    ) -> Result<Option<HeaderValue>> {
        if self.current() == rejected {
            let fetching = self.fetching.join(
                |outcome| outcome.is_ok() && self.current() != rejected,
                || Flight::start(&self.runtime, self.clone().fetch_again()),
            );
            fetching.outcome().await?;
        }
        Ok(Some(self.current()).filter(|current| *current != rejected).flatten())
    }

    /// Fetches the token again in the background.
    pub(crate) fn refresh(self: &Arc<Self>) {
        self.fetching.join(|_| false, || Flight::start(&self.runtime, self.clone().fetch_again()));
    }

    async fn fetch_again(self: Arc<Self>) -> Result<()> {
        let account = self.login.again(&self.runtime, self.limit).await;
        match account.and_then(|account| account.map(header).transpose()) {
            Ok(Some(header)) => drop(self.header.send_replace(header)),
            Ok(None) => {}
            Err(error) if error.kind() == ErrorKind::Invalid => {
                tracing::warn!(%error, "using the earlier credentials");
                return Err(Error::unavailable("there is no new token yet").caused_by(error));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

fn header(account: Account) -> Result<Option<HeaderValue>> {
    let Some(token) = account.password else { return Ok(None) };
    let mut value = HeaderValue::from_str(token.expose())
        .map_err(|_| Error::invalid("the token contains invalid characters"))?;
    value.set_sensitive(true);
    Ok(Some(value))
}
