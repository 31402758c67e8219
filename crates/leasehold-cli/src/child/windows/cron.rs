//! `leasehold cron` refuses to start on Windows. Its `--check` works.

use std::fs::File;
use std::future::{Ready, ready};
use std::io::{self, PipeReader};

use crate::child::role::Request;

fn unsupported() -> io::Error {
    io::Error::other(
        "leasehold cron runs on Linux and macOS; here, let the Task Scheduler start leasehold run --cron",
    )
}

#[derive(Debug)]
pub(crate) enum Requests {}

impl Requests {
    pub(crate) fn listen() -> io::Result<Self> {
        Err(unsupported())
    }

    pub(crate) fn next(&mut self) -> Ready<Request> {
        match *self {}
    }
}

#[derive(Debug)]
pub(crate) enum CallHandle {}

impl CallHandle {
    pub(crate) fn start(_order: &str) -> Ready<io::Result<Self>> {
        ready(Err(unsupported()))
    }

    pub(crate) fn signal(&self, _: u8) -> Ready<()> {
        match *self {}
    }

    pub(crate) fn next_line(&mut self) -> Ready<Option<Vec<u8>>> {
        match *self {}
    }
}

pub(crate) fn capture_output() -> io::Result<[(PipeReader, File); 2]> {
    Err(unsupported())
}

pub(crate) fn has_writer(_: &PipeReader) -> bool {
    false
}

pub(crate) fn reap_children() {}

/// A crontab is meant for other hosts, whose users are unknown here.
pub(crate) fn is_user(_: &str) -> bool {
    false
}
