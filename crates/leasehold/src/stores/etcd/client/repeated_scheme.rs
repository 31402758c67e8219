//! Recognises a list of members that each have a scheme, as `etcdctl --endpoints` takes them.
//!
//! `etcd://a,etcd://b` means the hosts `a` and `etcd`, and the prefix `/b`. Reading it otherwise would move the locks
//! of existing clients, and refusing it would stop them, so it only gets a warning.

use crate::types::{Check, Finding};

const SCHEMES: [&str; 4] = ["etcd", "etcds", "http", "https"];

/// The finding for `doctor`, if `address` has a scheme. That is the part of the URL between its login and its options.
pub(super) fn check(address: &str) -> Option<Finding> {
    let (mut hosts, mut has_scheme, mut is_in_prefix) = (Vec::new(), false, false);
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
        hosts.extend(member.split('/').next().filter(|host| is_host(host)));
    }
    let hosts = hosts.join(",");
    has_scheme.then(|| {
        Check("URL").failure(
            "the etcd URL repeats a scheme, so the hosts after it are read as part of the key prefix",
            format!(
                "there is no failover to them, and clients that list the members differently do not exclude each \
                 other: write the hosts as {hosts} after a single scheme. That changes the prefix, so switch all \
                 clients together; the records of jobs stay under the old prefix"
            ),
        )
    })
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
