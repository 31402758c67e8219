//! What the stores that speak HTTP share.

mod lookups;
mod pool;
mod token;

use std::io;

pub(crate) use lookups::Lookups;
pub(crate) use pool::{Connections, Pool};
pub(crate) use token::Token;

/// An error and its causes, on one line. An error of the system stands alone: the layers above it only repeat that
/// the request failed.
pub(crate) fn with_causes(error: &(dyn std::error::Error + 'static)) -> io::Error {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    if let Some(code) = chain.clone().find_map(|error| error.downcast_ref::<io::Error>()?.raw_os_error()) {
        return io::Error::from_raw_os_error(code);
    }
    io::Error::other(chain.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}
