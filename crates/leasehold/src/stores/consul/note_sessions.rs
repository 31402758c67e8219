//! The sessions that hold the keys of notes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::Deserialize;

use super::agent::MAX_TTL;
use super::connection::{AtSessionEnd, Client, SessionTerms};
use crate::clock;
use crate::clock::task::locked;
use crate::types::{Error, ErrorKind, Result};

/// The name of a node's session without a TTL, by which the processes on that node find it.
const SHARED_NAME: &str = "leasehold notes";

#[derive(Debug)]
pub(super) struct NoteSession {
    pub(super) id: String,
    /// If not, it is for one note, and has a TTL.
    pub(super) is_shared: bool,
}

#[derive(Debug)]
pub(super) struct NoteSessions {
    client: Arc<Client>,
    /// The agent's node, if the token may read that.
    node: Option<String>,
    shared: Mutex<Option<String>>,
    /// Held while looking for the shared session, so that a run's first two notes do not create one each.
    turn: tokio::sync::Mutex<()>,
}

impl NoteSessions {
    pub(super) fn new(client: Arc<Client>, node: Option<String>) -> Self {
        Self { client, node, shared: Mutex::default(), turn: tokio::sync::Mutex::default() }
    }

    /// A new session with the note's TTL, or the node's shared one if no session can have that TTL.
    pub(super) async fn for_note(
        &self,
        ttl: Duration,
        at_end: AtSessionEnd,
        timeout: Duration,
    ) -> Result<NoteSession> {
        if let Some(node) = self.node.as_deref().filter(|_| ttl > MAX_TTL) {
            return Ok(NoteSession { id: self.shared(node, timeout).await?, is_shared: true });
        }
        let id = self.create("leasehold", Some(ttl.min(MAX_TTL)), at_end, timeout).await?;
        Ok(NoteSession { id, is_shared: false })
    }

    /// Forgets a session that no longer exists.
    pub(super) fn forget(&self, session: &NoteSession) {
        locked(&self.shared).take_if(|id| *id == session.id);
    }

    async fn shared(&self, node: &str, timeout: Duration) -> Result<String> {
        // Whoever has the turn may no longer be polled.
        let _turn = clock::timeout_at(clock::now().plus(timeout), self.turn.lock()).await;
        let known = locked(&self.shared).clone();
        if let Some(id) = known {
            return Ok(id);
        }
        let id = match self.find_shared(node).await? {
            Some(id) => id,
            None => self.create(SHARED_NAME, None, AtSessionEnd::KeepKeys, timeout).await?,
        };
        *locked(&self.shared) = Some(id.clone());
        Ok(id)
    }

    async fn find_shared(&self, node: &str) -> Result<Option<String>> {
        #[derive(Deserialize)]
        struct Listed {
            #[serde(rename = "ID")]
            id: String,
            #[serde(rename = "Name")]
            name: String,
        }
        let sessions: Vec<Listed> = self.client.get(&["session", "node", node], &[]).await?.json()?;
        Ok(sessions.into_iter().find(|session| session.name == SHARED_NAME).map(|session| session.id))
    }

    async fn create(
        &self,
        name: &str,
        ttl: Option<Duration>,
        at_end: AtSessionEnd,
        timeout: Duration,
    ) -> Result<String> {
        // A note is meant to end, and the next one must be writable at once.
        let terms = SessionTerms { name, ttl, lock_delay: Duration::ZERO, at_end };
        let permit = self.client.permit(timeout).await?;
        self.client.create_session(permit, terms, timeout).await.map_err(|error| match error.kind() {
            // If the session was created after all, it holds nothing.
            ErrorKind::Unknown => {
                Error::unavailable("could not create a session for the note").caused_by(error)
            }
            _ => error,
        })
    }
}
