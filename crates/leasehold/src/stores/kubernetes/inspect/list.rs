//! Counts and lists the Leases of the namespace, and deletes those that are no longer used.

use std::sync::Arc;

use reqwest::Method;
use serde_json::json;

use crate::clock;
use crate::stores::kubernetes::client::connection::{Client, Outcome, Reply};
use crate::stores::kubernetes::format::annotation::State;
use crate::stores::kubernetes::format::lease::Lease;
use crate::stores::kubernetes::format::names;
use crate::stores::kubernetes::format::time::ServerTime;
use crate::types::{LockView, Name, Page, Result};

/// The query for one Lease and the number of the others.
const FIRST_ONLY: &str = "?limit=1";
const PAGE_SIZE: usize = 500;

/// The number of Leases in the namespace, including those of other programs.
pub(crate) async fn count(client: &Client) -> Result<usize> {
    Ok(count_in(&client.get(client.leases(FIRST_ONLY)).await?.body))
}

/// Counts the Leases for a client that is starting, using any server that answers. A server that has lost its
/// etcd still reports its version, but hangs on this request.
pub(crate) async fn first_count(client: &Client) -> Result<usize> {
    Ok(count_in(&client.get_from_any_server(&client.leases(FIRST_ONLY)).await?.body))
}

fn count_in(body: &serde_json::Value) -> usize {
    let rest = body["metadata"]["remainingItemCount"].as_u64().and_then(|rest| usize::try_from(rest).ok());
    body["items"].as_array().map_or(0, Vec::len).saturating_add(rest.unwrap_or(0))
}

/// Reads the Leases that Leasehold has used, a page at a time.
struct Pages<'a> {
    client: &'a Client,
    /// The server's token for the next page, which is empty for the first.
    next: Option<String>,
}

impl<'a> Pages<'a> {
    fn of(client: &'a Client) -> Self {
        Self { client, next: Some(String::new()) }
    }

    async fn next(&mut self) -> Result<Option<(Vec<Lease>, ServerTime)>> {
        let Some(next) = self.next.take() else { return Ok(None) };
        let path = self.client.leases(&format!("?limit={PAGE_SIZE}&continue={next}"));
        let Reply { mut body, time, .. } = self.client.get(path).await?;
        let token = body["metadata"]["continue"].as_str().filter(|token| !token.is_empty());
        self.next = token.map(|token| url::form_urlencoded::byte_serialize(token.as_bytes()).collect());
        let items = body.get_mut("items").and_then(|items| items.as_array_mut()).map(std::mem::take);
        let leases = items.into_iter().flatten().filter_map(|object| {
            let name = names::decode(&State::of(&object).ok()??.name)?;
            let is_original = object["metadata"]["name"] == names::object_name(&name);
            let mut lease = Lease::parse(&name, object, time.at(clock::now()), None).ok()?;
            lease.expire(time.date);
            is_original.then_some(lease)
        });
        Ok(Some((leases.collect(), time)))
    }
}

/// Returns a page of the held locks. The server orders Leases by object name and not by lock name, so this
/// function reads all Leases.
pub(crate) async fn held(
    client: Arc<Client>,
    prefix: Vec<u8>,
    after: Option<Name>,
    limit: usize,
) -> Result<Page<LockView>> {
    let is_wanted = |name: &Name| name.is_listed_under(&prefix) && Some(name) > after.as_ref();
    let (mut pages, mut views) = (Pages::of(&client), Vec::new());
    while let Some((leases, time)) = pages.next().await? {
        let wanted = leases.iter().filter(|lease| is_wanted(&lease.name));
        views.extend(
            wanted.map(|lease| lease.view(time.at(clock::now()))).filter(|view| view.holder.is_some()),
        );
    }
    LockView::sort_by_name(&mut views);
    Ok(Page::first(views, limit.max(1), None))
}

/// Deletes up to `limit` idle Leases, unless they change meanwhile. Returns their number.
///
/// Deleting begins as soon as the first page is read, so that a cleanup makes progress even if it is cut
/// short.
pub(crate) async fn clean_up(client: Arc<Client>, limit: usize) -> Result<usize> {
    let (mut pages, mut deleted) = (Pages::of(&client), 0);
    while deleted < limit
        && let Some((leases, time)) = pages.next().await?
    {
        for lease in &leases {
            let Some(preconditions) = lease.garbage(time.date).filter(|_| deleted < limit) else { continue };
            let path = client.leases(&format!("/{}", names::object_name(&lease.name)));
            let request =
                client.request(Method::DELETE, path, Some(json!({ "preconditions": preconditions })));
            deleted += usize::from(client.call(&request).await?.outcome == Outcome::Done);
        }
    }
    Ok(deleted)
}
