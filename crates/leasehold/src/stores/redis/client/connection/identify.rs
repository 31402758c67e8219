//! Finds out which server a new connection has reached, before it carries any lock.

use std::sync::Arc;

use redis::{Pipeline, Value};

use super::Connection;
use super::context::ServerContext;
use crate::clock;
use crate::clock::task::locked;
use crate::store::connect::resolver::{Remembered, is_name};
use crate::stores::redis::client::error::{self, Rejection};
use crate::stores::redis::config::address::Address;
use crate::stores::redis::state::identity::{NodeIds, info_call, not_a_member, run_id};
use crate::types::{Error, Result};

/// A new connection, and its server's id if that was needed and revealed.
pub(crate) struct Identified {
    pub(crate) connection: Arc<Connection>,
    pub(crate) run_id: Option<String>,
}

impl Identified {
    /// Connects, and in a cluster refuses a stranger. That takes one more round trip, as does a host name.
    pub(crate) async fn open(context: &Arc<ServerContext>, address: &Address) -> Result<Self> {
        let connection = Connection::open(context, address, None).await?;
        let checks_membership = locked(&context.shared.node_ids).are_known();
        let mut questions = Pipeline::new();
        if checks_membership {
            questions.cmd("CLUSTER").arg("SLOTS");
        }
        // A cluster's first seed is asked along with its slot map.
        if connection.needs_run_id() && (checks_membership || !context.shared.is_cluster) {
            questions.add_command(info_call());
        }
        let mut replies = connection.ask(&questions).await?.into_iter();
        if checks_membership {
            check_membership(context, &replies.next().unwrap_or_default())?;
        }
        Ok(Self { run_id: replies.next().as_ref().and_then(run_id), connection })
    }

    /// Makes this the server to which holders return while DNS is down.
    pub(crate) fn remember(self) -> Arc<Connection> {
        let Self { connection, run_id } = self;
        if let (Address::Tcp { host, .. }, Some(peer)) = (&connection.address, connection.inner.peer) {
            connection.context.dialler.resolver.remember(host, peer, run_id.as_deref());
        }
        connection
    }
}

fn check_membership(context: &ServerContext, slots: &Value) -> Result<()> {
    if let Value::ServerError(error) = slots {
        return match Rejection::of(error) {
            rejection if rejection.is_missing_permission() => Ok(()),
            rejection if rejection.is_not_a_cluster() || rejection.is_unknown_command() => {
                Err(not_a_member())
            }
            rejection => Err(rejection.into_error(context.user().as_deref())),
        };
    }
    let is_member = locked(&context.shared.node_ids).admit(&NodeIds::of(slots));
    if is_member { Ok(()) } else { Err(not_a_member()) }
}

/// Connects to a server at its remembered address, unless another one answers there.
pub(crate) async fn reopen(context: &Arc<ServerContext>, server: &Remembered) -> Result<Arc<Connection>> {
    let (host, port) = (server.name.clone(), server.address.port());
    let address = Address::Tcp { host, port, tls: context.config.address.is_tls() };
    let open = async {
        let connection = Connection::open(context, &address, Some(server.address)).await?;
        let info = connection.ask(Pipeline::new().add_command(info_call())).await?.pop().unwrap_or_default();
        // A server that is busy with a script may still be the right one.
        if let Value::ServerError(error) = &info {
            return Err(Rejection::of(error).into_error(context.user().as_deref()));
        }
        context.dialler.resolver.verify(server, run_id(&info).as_deref())?;
        Ok(connection)
    };
    let opened = clock::timeout_at(context.dial_deadline(context.timeout()), open).await;
    opened.unwrap_or_else(|| Err(Error::unavailable("could not connect in time")))
}

impl Connection {
    /// Whether its server should be remembered. A proxy may pass on the id of any of its servers.
    pub(crate) fn needs_run_id(&self) -> bool {
        matches!(&self.address, Address::Tcp { host, .. } if is_name(host)) && !self.may_be_proxy()
    }

    /// Sends commands as part of connecting, so a failure leaves no outcome unknown. The caller limits the time.
    pub(crate) async fn ask(&self, questions: &Pipeline) -> Result<Vec<Value>> {
        if questions.is_empty() {
            return Ok(Vec::new());
        }
        let replies = self.inner.clone().send_packed_commands(questions, 0, questions.len()).await;
        replies.map_err(|cause| error::not_connected(&cause, None, None))
    }
}
