//! The environment variables that describe the locks to a command.

use std::ffi::OsString;

use leasehold::FencingToken;
use leasehold::admin::Holder;
use leasehold::store::{ClaimId, Name};

use crate::child;

/// The kernel's limit for one variable, with its name.
const MAX_VARIABLE_BYTES: usize = 128 * 1024;
/// A line of `LEASEHOLD_OWNERS`, which is longer than any line of `LEASEHOLD_TOKENS`.
const OWNER_LINE_BYTES: usize = 33;

/// Variables to set; those without a value are removed.
pub(crate) type Variables = Vec<(&'static str, Option<OsString>)>;

/// Whether the lists with one line for each lock fit into the environment.
pub(crate) fn lists_fit(names: &[Name]) -> bool {
    let bytes: usize = names.iter().map(|name| name.as_bytes().len() + 1).sum();
    let longest =
        ("LEASEHOLD_NAMES=".len() + bytes).max("LEASEHOLD_OWNERS=".len() + names.len() * OWNER_LINE_BYTES);
    longest <= MAX_VARIABLE_BYTES
}

/// The variables for these locks, with the token and claim of each.
pub(crate) fn for_locks(names: &[Name], grants: impl Iterator<Item = (FencingToken, ClaimId)>) -> Variables {
    let (tokens, owners): (Vec<_>, Vec<_>) =
        grants.map(|(token, id)| (token.to_string(), id.to_string())).unzip();
    let lines: Vec<_> = names.iter().map(Name::as_bytes).collect();
    let lists = [
        ("LEASEHOLD_NAME", "LEASEHOLD_NAMES", child::os_string(&lines.join(&b'\n'))),
        ("LEASEHOLD_TOKEN", "LEASEHOLD_TOKENS", tokens.join("\n").into()),
        ("LEASEHOLD_OWNER", "LEASEHOLD_OWNERS", owners.join("\n").into()),
    ];
    let mut variables = Variables::new();
    for (single, list, value) in lists {
        variables.push((single, (names.len() == 1).then(|| value.clone())));
        variables.push((list, lists_fit(names).then_some(value)));
    }
    variables
}

/// Whether the variables say that the enclosing run got this token with the claim of `holder`.
pub(crate) fn is_inherited(token: FencingToken, holder: &Holder) -> bool {
    let [tokens, owners] =
        ["LEASEHOLD_TOKENS", "LEASEHOLD_OWNERS"].map(|list| std::env::var(list).unwrap_or_default());
    tokens.lines().zip(owners.lines()).any(|(own, claim)| {
        own == token.to_string() && ClaimId::parse(claim).is_some_and(|claim| holder.has_claim(claim))
    })
}
