//! Windows has no direct sockets: tokio cannot watch a socket there that it does not own. No caller has a
//! reactor, so every request takes the command connection.

use std::io;
use std::path::Path;
use std::task::{Context, Poll, Waker};

use tokio::runtime::{Handle, Id};

use super::net::{DetachedStream, TcpStream};

#[derive(Clone, Debug)]
pub(crate) enum Reactor {}

impl Reactor {
    pub(crate) fn current(_: bool, _: &Handle) -> Option<Self> {
        None
    }

    pub(crate) fn is_this_thread() -> bool {
        false
    }

    pub(crate) fn runtime(&self) -> Option<Id> {
        match *self {}
    }
}

#[derive(Debug)]
pub(crate) struct Readiness(Reactor);

impl Readiness {
    pub(crate) fn of(_: &TcpStream) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) async fn connect_unix(path: &Path) -> io::Result<(DetachedStream, Self)> {
        let stream = super::net::connect_unix(path).await?;
        Self::of(&stream).and_then(|readiness| Ok((stream.detach()?, readiness)))
    }

    pub(crate) fn attach(&mut self, _: &Reactor) -> bool {
        match self.0 {}
    }

    pub(crate) fn poll_event(&mut self, _: &mut Context<'_>, _: &Handle) -> Poll<()> {
        match self.0 {}
    }

    pub(crate) fn watch_on_this_thread(&self, _: &Waker) {
        match self.0 {}
    }
}
