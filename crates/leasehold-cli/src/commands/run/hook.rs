//! The script of `--on-ask exec:`, and its environment.

use std::ffi::OsString;

use crate::child::{self, Hook};
use crate::lock::ask_listener::ReleaseRequest;

pub(super) fn hook(script: &str, request: &ReleaseRequest) -> Hook {
    let cut = |text: &str| {
        let end = (0..=text.len().min(Hook::MAX_VALUE_BYTES)).rev().find(|&end| text.is_char_boundary(end));
        OsString::from(&text[..end.unwrap_or(0)])
    };
    let variables = [
        ("LEASEHOLD_NAME", child::os_string(request.name.as_bytes())),
        ("LEASEHOLD_TOKEN", request.token.to_string().into()),
        ("LEASEHOLD_ASK_BY", cut(&request.by)),
        ("LEASEHOLD_ASK_WHY", cut(&request.why)),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value));
    Hook { script: script.into(), variables: variables.into() }
}
