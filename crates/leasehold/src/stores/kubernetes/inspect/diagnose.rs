//! Health and configuration checks for `leasehold doctor`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use reqwest::Method;
use serde_json::{Value as Json, json};

use super::census::fewer_names;
use super::list;
use crate::clock;
use crate::stores::common::round_trip;
use crate::stores::kubernetes::client::connection::{Client, Outcome};
use crate::stores::kubernetes::client::error::{VERBS, role_advice};
use crate::stores::kubernetes::format::names::is_subdomain;
use crate::stores::kubernetes::format::time::{MAX_SKEW, RESOLUTION};
use crate::types::{Check, Error, Escaped, Finding, Result, Severity};

const VERSION: &str = "/version";
/// How many of the names in a Role are checked.
const MAX_NAMES: usize = 10;

/// The server's name and version.
pub(crate) async fn server(client: Arc<Client>) -> Result<String> {
    let reply = client.get_from_any_server(VERSION).await?;
    let version =
        reply.body["gitVersion"].as_str().map(|it| format!("Kubernetes {}", Escaped(it.as_bytes())));
    version
        .ok_or_else(|| Error::rejected("the reply is not from Kubernetes").advise("is this an API server?"))
}

pub(crate) async fn findings(client: Arc<Client>, max_leases: usize) -> Result<Vec<Finding>> {
    let found = format!("{}: {}", client.location, server(client.clone()).await?);
    let mut findings = vec![Check("reach").good(found, "the API server responds")];
    findings.push(round_trip::check(|| client.get(VERSION.into())).await?);
    findings.push(clocks(&client).await?);
    findings.push(permissions(&client).await.unwrap_or_else(|error| {
        Check("permissions").note(error, "they cannot be looked up; the probe lock shows whether locks work")
    }));
    if let Ok(leases) = list::count(&client).await {
        let (severity, meaning) = if leases >= max_leases - max_leases / 4 {
            (Severity::Warning, format!("new names are refused at the limit; {}", fewer_names(max_leases)))
        } else {
            (Severity::Good, "each lock name keeps a Lease for an hour after its last use".into())
        };
        findings.push(Check("leases").rated(severity, format!("{leases} of at most {max_leases}"), meaning));
    }
    Ok(findings)
}

/// A connection reaches only one API server, so this host's clock stands in for the others.
async fn clocks(client: &Client) -> Result<Finding> {
    let time = client.get(VERSION.into()).await?.time;
    let now = clock::read();
    let server = time.at(now.boot);
    let gap = server.earliest.saturating_sub(now.wall).max(now.wall.saturating_sub(server.latest));
    let meaning = format!("leases end by the API servers' clocks, which must agree within {MAX_SKEW:?}");
    Ok(if gap > Duration::ZERO {
        Check("clock").warning(format!("the server's is at least {gap:.1?} off this host's"), meaning)
    } else {
        Check("clock").good(format!("the server's is within {RESOLUTION:?} of this host's"), meaning)
    })
}

/// Asks the server about this client's own user.
async fn review(client: &Client, path: &str, body: Json) -> Result<Json> {
    let reply = client.call(&client.request(Method::POST, format!("/apis/{path}"), Some(body))).await?;
    Ok(reply.body["status"].clone())
}

/// Whether the user may apply `verb` to one Lease, or to all if `name` is empty.
async fn may(client: &Client, verb: &str, name: &str) -> Result<bool> {
    let wanted = json!({
        "namespace": client.namespace, "verb": verb, "group": "coordination.k8s.io", "resource": "leases", "name": name,
    });
    let body = json!({ "spec": { "resourceAttributes": wanted } });
    Ok(review(client, "authorization.k8s.io/v1/selfsubjectaccessreviews", body).await?["allowed"] == true)
}

/// The Leases that work as locks, of those that the user's Roles name in `resourceNames`.
async fn usable_names(client: &Client, may_create: bool) -> Result<Vec<String>> {
    let body = json!({ "spec": { "namespace": client.namespace } });
    let status = review(client, "authorization.k8s.io/v1/selfsubjectrulesreviews", body).await?;
    let items = |list: &Json| list.as_array().cloned().unwrap_or_default();
    let rules = items(&status["resourceRules"]).into_iter();
    let rules = rules.filter(|rule| items(&rule["resources"]).iter().any(|it| it == "leases" || it == "*"));
    let names = rules.flat_map(|rule| items(&rule["resourceNames"]));
    let names: BTreeSet<String> = names.filter_map(|name| Some(name.as_str()?.to_owned())).collect();
    let mut usable = Vec::new();
    for name in names.into_iter().filter(|name| is_subdomain(name)).take(MAX_NAMES) {
        if may(client, "get", &name).await?
            && may(client, "update", &name).await?
            && (may_create || client.get(client.leases(&format!("/{name}"))).await?.outcome == Outcome::Done)
        {
            usable.push(name);
        }
    }
    Ok(usable)
}

async fn permissions(client: &Client) -> Result<Finding> {
    let mut missing = Vec::new();
    for verb in VERBS {
        missing.extend((!may(client, verb, "").await?).then_some(verb));
    }
    if missing.is_empty() {
        return Ok(Check("permissions").good(VERBS.join(", "), "locks work, and idle Leases are deleted"));
    }
    let is_broken = missing.iter().any(|verb| ["get", "create", "update"].contains(verb));
    if is_broken {
        let names = usable_names(client, !missing.contains(&"create")).await.unwrap_or_default();
        if !names.is_empty() {
            return Ok(Check(Finding::LIMITED_NAMES).note(
                format!("the Role allows locks on these Leases: {}", names.join(", ")),
                "names that it leaves out are refused, and so are the records of --once-per, break and ask",
            ));
        }
    }
    let status =
        review(client, "authentication.k8s.io/v1/selfsubjectreviews", json!({})).await.unwrap_or_default();
    let user = status["userInfo"]["username"].as_str().unwrap_or("USER");
    let advice = role_advice(&client.namespace, &Escaped(user.as_bytes()).to_string());
    let (severity, effect) = if is_broken {
        (Severity::Failure, "locks cannot be acquired")
    } else {
        (Severity::Warning, "waiters need watch, and listings and the clean-up need list and delete")
    };
    Ok(Check("permissions").rated(
        severity,
        format!("missing: {}", missing.join(", ")),
        format!("{effect}; {advice}"),
    ))
}
