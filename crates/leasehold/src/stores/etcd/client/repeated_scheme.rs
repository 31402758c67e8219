//! Recognises a list of members that each have a scheme, as `etcdctl --endpoints` takes them.
//!
//! `etcd://a,etcd://b` reads as the hosts `a` and `etcd`, and the prefix `/b`, so clients that list the members in
//! another order would have other locks. It is refused. Earlier releases accepted it, so the error gives a URL with that
//! same prefix, under which the locks and records of their clients are.

use crate::types::{Error, Result};

const SCHEMES: [&str; 4] = ["etcd", "etcds", "http", "https"];

/// Fails if a member has a scheme. `hosts` and `path` are the undecoded parts of a URL that begins with `scheme`.
pub(super) fn check(scheme: &str, hosts: &str, path: &str) -> Result<()> {
    let address = format!("{hosts}/{path}");
    let (mut members, mut has_scheme, mut is_in_prefix) = (Vec::new(), false, false);
    for part in address.split(',') {
        let member = match part.split_once("://") {
            Some((scheme, member)) if SCHEMES.iter().any(|it| it.eq_ignore_ascii_case(scheme)) => {
                has_scheme = true;
                member
            }
            _ if is_in_prefix => continue,
            _ => part,
        };
        is_in_prefix = member.contains('/');
        let host = member.split('/').next().unwrap_or_default();
        if !members.contains(&host) {
            members.push(host);
        }
    }
    // As in `etcd://a,b,c//b,etcd://c`, where the former prefix follows the whole list of members.
    let is_corrected = path.starts_with('/') && members.iter().copied().eq(hosts.split(','));
    if !has_scheme || is_corrected {
        return Ok(());
    }
    let error = Error::invalid(
        "the etcd URL repeats a scheme, so the hosts after it would be read as the key prefix",
    );
    if !members.iter().all(|member| is_host(member)) || path.contains(['=', '&']) {
        return Err(error.advise("write the scheme and any login only before the first host"));
    }
    Err(error.advise(format!(
        "to keep the locks and records that this URL has had, give every client {scheme}://{}/{}, with your login and \
         parameters",
        members.join(","),
        path.replace("://", "%3A//")
    )))
}

/// Anything else may be a misplaced login or option, and is not shown.
fn is_host(text: &str) -> bool {
    let (name, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, "0"));
    let is_name =
        !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
    let ipv6 = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
    port.parse::<u16>().is_ok()
        && (is_name || ipv6.is_some_and(|it| it.parse::<std::net::Ipv6Addr>().is_ok()))
}
