//! The wire format.

use std::borrow::Cow;

/// A key, an argument or a value.
pub(super) type Bytes = Vec<u8>;

/// A reply, or a pushed message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// No value.
    Nil,
    /// A number.
    Int(i64),
    /// A string.
    Bulk(Bytes),
    /// A short text such as `OK`.
    Status(String),
    /// An error, which starts with its code.
    Error(String),
    /// A list.
    Array(Vec<Reply>),
    /// Keys and values in turn.
    Map(Vec<Reply>),
    /// A message that no command asked for.
    Push(Vec<Reply>),
}

impl Reply {
    pub(super) fn text(text: impl AsRef<[u8]>) -> Self {
        Self::Bulk(text.as_ref().into())
    }

    pub(super) fn count(count: usize) -> Self {
        Self::Int(count.try_into().expect("a small count"))
    }

    pub(super) fn ok() -> Self {
        Self::Status("OK".into())
    }

    /// Its bytes in version 2 or 3 of the protocol.
    pub(super) fn encoded(&self, version: u8) -> Bytes {
        let mut out = Vec::new();
        self.encode(version, &mut out);
        out
    }

    fn encode(&self, version: u8, out: &mut Bytes) {
        let header = match self {
            Self::Nil => (if version == 3 { "_" } else { "$-1" }).to_owned(),
            Self::Int(number) => format!(":{number}"),
            Self::Status(text) => format!("+{text}"),
            Self::Error(text) => format!("-{text}"),
            Self::Bulk(bytes) => format!("${}", bytes.len()),
            Self::Map(items) if version == 3 => format!("%{}", items.len() / 2),
            Self::Push(items) if version == 3 => format!(">{}", items.len()),
            Self::Array(items) | Self::Map(items) | Self::Push(items) => format!("*{}", items.len()),
        };
        out.extend([header.as_bytes(), b"\r\n"].into_iter().flatten());
        match self {
            Self::Bulk(bytes) => out.extend([bytes, &b"\r\n"[..]].into_iter().flatten()),
            Self::Array(items) | Self::Map(items) | Self::Push(items) => {
                for item in items {
                    item.encode(version, out);
                }
            }
            _ => {}
        }
    }
}

pub(super) fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}

/// The first command in `buffer` and its length, if it is complete.
pub(super) fn parse(buffer: &[u8]) -> Option<(Vec<Bytes>, usize)> {
    let header = |at: usize| {
        let len = buffer.get(at..)?.iter().position(|byte| *byte == b'\n')?;
        Some((lossy(&buffer[at + 1..at + len - 1]).parse::<usize>().expect("a length"), at + len + 1))
    };
    let ((count, mut at), mut words) = (header(0)?, Vec::new());
    for _ in 0..count {
        let (len, start) = header(at)?;
        words.push(buffer.get(start..start + len + 2)?[..len].to_vec());
        at = start + len + 2;
    }
    Some((words, at))
}
