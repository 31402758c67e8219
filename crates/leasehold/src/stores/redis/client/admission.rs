//! The checks for the default grace period and for a replaced master, and their proof, which every request that can grant a lock needs.

use std::sync::Arc;

use futures_util::future::join;
use redis::{Cmd, Value};

use super::Client;
use super::connection::Connection;
use super::granting::{REFRESH, REVOKE};
use super::job::{Job, Operation, SendOptions};
use crate::clock::{self, Instant};
use crate::stores::redis::format::script::{ScriptRef, Variants};
use crate::types::{Name, Result};

/// A connection that may carry requests which grant one lock. Only [`Client::admit`] makes one.
///
/// It serves one operation, because the connection may come to doubt its server later.
#[derive(Clone, Copy)]
pub(crate) struct Admitted<'a> {
    connection: &'a Arc<Connection>,
    name: &'a Name,
}

impl Client {
    /// Fails during the default grace period, on a master that has been replaced, and for a new client whose user lacks
    /// a permission for the period. `asking` if the request is to follow `ASKING`.
    pub(crate) fn admit<'a>(
        &self,
        connection: &'a Arc<Connection>,
        name: &'a Name,
        asking: bool,
        deadline: Instant,
    ) -> impl Future<Output = Result<Admitted<'a>>> {
        self.admit_or_pause(connection, name, asking, deadline, false)
    }

    /// Like [`admit`](Self::admit), but leaves a pause to a caller that `counts_pauses`. The claim of a mutex needs
    /// that, because the time must count towards neither its limit nor its lease.
    pub(crate) async fn admit_or_pause<'a>(
        &self,
        connection: &'a Arc<Connection>,
        name: &'a Name,
        asking: bool,
        deadline: Instant,
        counts_pauses: bool,
    ) -> Result<Admitted<'a>> {
        while !(is_past_grace(connection, name) && connection.is_trusted()) {
            match Box::pin(self.ask_server(connection, name, asking, deadline)).await {
                Ok(()) => break,
                Err(error) if error.is_pause() && !counts_pauses => {
                    Box::pin(clock::sleep(error.grace_left().unwrap_or_default())).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Admitted { connection, name })
    }

    async fn ask_server(
        &self,
        connection: &Arc<Connection>,
        name: &Name,
        asking: bool,
        deadline: Instant,
    ) -> Result<()> {
        let slot = self.keyspace.slot_of(&self.keyspace.keys(name)?);
        let admit = || self.connector.admit_claim(connection, slot, asking, deadline);
        if is_past_grace(connection, name) {
            connection.confirm_master(deadline).await?;
            // The server may have shown a sign of a demotion meanwhile.
            return if is_past_grace(connection, name) { Ok(()) } else { admit().await };
        }
        // Both questions share a round trip.
        let (admitted, confirmed) = join(admit(), connection.confirm_master(deadline)).await;
        connection.refuse_if_replaced().and(admitted).and(confirmed)
    }
}

fn is_past_grace(connection: &Connection, name: &Name) -> bool {
    connection.is_past_default_grace() || name.skips_default_grace()
}

// These return the inner futures, because another `async fn` would add to the size of every claim's future.
impl<'a> Admitted<'a> {
    pub(crate) fn connection(self) -> &'a Arc<Connection> {
        self.connection
    }

    /// Subscribes to this process's channel, after which a release can hand its waiters a lock.
    pub(crate) fn subscribe(self, client: &Client, deadline: Instant) -> impl Future<Output = Result<bool>> {
        client.connector.subscribe(self.connection, deadline)
    }

    pub(crate) fn acquire(self, job: Box<Job>, options: SendOptions) -> impl Future<Output = Result<Value>> {
        self.connection.run_job(self.name, job.sent_as(Operation::Acquire), options)
    }

    pub(crate) fn withdraw(self, job: Box<Job>, options: SendOptions) -> impl Future<Output = Result<Value>> {
        self.connection.run_job(self.name, job.sent_as(Operation::Withdraw), options)
    }

    /// Runs the `call` of `refresh.lua`.
    pub(crate) fn refresh(
        self,
        deadline: Instant,
        call: impl Fn(&Variants, ScriptRef) -> Cmd,
    ) -> impl Future<Output = Result<Value>> {
        self.connection.eval(false, deadline, move |by| call(&REFRESH, by))
    }

    /// Runs the `call` of `revoke.lua`.
    pub(crate) fn revoke(
        self,
        asking: bool,
        deadline: Instant,
        call: impl Fn(&Variants, ScriptRef) -> Cmd,
    ) -> impl Future<Output = Result<Value>> {
        self.connection.eval(asking, deadline, move |by| call(&REVOKE, by))
    }
}
