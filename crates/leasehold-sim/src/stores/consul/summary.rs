//! Requests and replies in a few words, for traces.

use serde_json::Value;

use super::model::{Reply, Request};

/// A key without its prefix, and with only the start of a claim id.
fn key(key: &Value) -> String {
    let key = key.as_str().unwrap_or_default().trim_start_matches("locks/");
    if let Some((lock, id)) = key.split_once(&format!("/.lock-line-{}-00000000", u64::MAX)) {
        return format!("{lock}-line-{id:.6}");
    }
    let has_id =
        ["-member-", "-waiter-", "-line-"].iter().any(|kind| key.contains(kind)) || key.starts_with(".gone/");
    key[..key.len() - if has_id && !key.ends_with('-') { 26 } else { 0 }].replace("/.lock", "")
}

fn list(items: &Value, describe: impl Fn(&Value) -> String) -> String {
    items.as_array().into_iter().flatten().map(describe).collect::<Vec<_>>().join(", ")
}

pub(super) fn request(request: &Request) -> String {
    if request.path != "txn" {
        return format!("{} {}", request.path, request.query.get("index").map_or("", |index| index));
    }
    list(&serde_json::from_str(&request.body).unwrap_or_default(), |op| {
        let op = &op["KV"];
        let argument = op.get("Session").or(op.get("Index")).map_or_default(Value::to_string);
        format!("{} {} {argument}", op["Verb"], key(&op["Key"])).replace('"', "").trim_end().to_owned()
    })
}

pub(super) fn reply(reply: &Reply) -> String {
    let entry = |it: &Value| format!("{}@{} {}", key(&it["Key"]), it["ModifyIndex"], it["Session"]);
    let body: Value = serde_json::from_str(&reply.body).unwrap_or_default();
    let body = if reply.status == 409 {
        list(&body["Errors"], |error| format!("{}: {}", error["OpIndex"], error["What"]))
    } else if let Some(results) = body.get("Results") {
        list(results, |result| entry(&result["KV"]))
    } else if body[0].get("Key").is_some() {
        list(&body, entry)
    } else {
        reply.body.clone()
    };
    format!("{} {}", reply.status, body.replace(['"', '\\'], ""))
}
