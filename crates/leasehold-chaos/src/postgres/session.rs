//! A minimal blocking client, for the statements of a test.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use crate::{WAIT_TIMEOUT, pgwire};

/// A connection of the administrator. Dropping it rolls back its open transaction.
#[derive(Debug)]
pub struct Session {
    stream: UnixStream,
    buffer: Vec<u8>,
}

impl Session {
    pub(super) fn connect(socket: &Path) -> Result<Self, String> {
        let stream = UnixStream::connect(socket).map_err(|error| error.to_string())?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).map_err(|error| error.to_string())?;
        let mut session = Self { stream, buffer: Vec::new() };
        session.call(b"", "\0\x03\0\0user\0tester\0database\0postgres\0")?;
        Ok(session)
    }

    /// Runs statements, and formats their rows like `psql -At`: one per line, with `|` between columns.
    #[track_caller]
    pub fn sql(&mut self, sql: &str) -> String {
        self.try_sql(sql).expect(sql)
    }

    /// Like [`sql`](Self::sql), for statements that may fail.
    ///
    /// # Errors
    /// The SQLSTATE and the message.
    pub fn try_sql(&mut self, sql: &str) -> Result<String, String> {
        self.call(b"Q", sql)
    }

    fn call(&mut self, kind: &[u8], body: &str) -> Result<String, String> {
        let length = u32::try_from(body.len() + 5).expect("the statement is not huge").to_be_bytes();
        let request = [kind, &length, body.as_bytes(), b"\0"].concat();
        self.stream.write_all(&request).map_err(|error| error.to_string())?;
        let (mut rows, mut error) = (Vec::new(), None);
        loop {
            match self.receive() {
                Some((b'D', row)) => rows.push(pgwire::parse_values(&row).expect("a row").join(&b'|')),
                Some((b'E', body)) => {
                    error = Some(b"CM".map(|field| pgwire::error_field(&body, field)).join(": "));
                }
                Some((b'Z', _)) => break,
                Some(_) => {}
                None => return Err(error.unwrap_or_else(|| "no reply".into())),
            }
        }
        error.map_or_else(|| Ok(String::from_utf8_lossy(&rows.join(&b'\n')).into_owned()), Err)
    }

    fn receive(&mut self) -> Option<(u8, Vec<u8>)> {
        loop {
            if let Some((kind, body, length)) = pgwire::parse_message(&self.buffer) {
                let body = body.to_vec();
                self.buffer.drain(..length);
                return Some((kind, body));
            }
            let mut chunk = [0; 4096];
            match self.stream.read(&mut chunk) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => return None,
                Ok(read) => self.buffer.extend_from_slice(&chunk[..read]),
            }
        }
    }
}
