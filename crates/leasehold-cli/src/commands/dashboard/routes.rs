//! Answers a request.

use askama::Template;
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use leasehold::store::Name;
use percent_encoding::percent_decode_str;

use super::access::Access;
use super::pages::{Detail, Missing, Overview};
use super::poll::News;
use crate::http::{PROMETHEUS, Request, Response, ok, refusal};

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

pub(super) fn respond(request: &Request, access: &Access, news: &News) -> Response {
    let mut response = access.refusal(request).unwrap_or_else(|| route(request, news));
    for (name, value) in [
        (header::ALLOW, "GET, HEAD"),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn route(request: &Request, news: &News) -> Response {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return refusal(StatusCode::METHOD_NOT_ALLOWED, "the dashboard only reads");
    }
    let text = |key| String::from_utf8_lossy(&parameter(request, key)).trim().to_owned();
    let number = |key| text(key).parse().unwrap_or(1);
    let path = request.uri().path();
    let missing = |status, why: &str| {
        let mut response = html(&Missing::new(path, why));
        *response.status_mut() = status;
        response
    };
    match path {
        "/" => html(&Overview::new(news, &text("q"), number("jobs"), number("locks"))),
        // The name is not part of the path, where a browser would resolve `..`.
        "/show" => match Name::new(parameter(request, "name")) {
            Ok(name) => html(&Detail::new(news, &name)),
            Err(error) => missing(StatusCode::BAD_REQUEST, &error.to_string()),
        },
        "/metrics" => ok(PROMETHEUS, news.metrics()),
        "/style.css" => ok("text/css; charset=utf-8", include_str!("../../../templates/style.css")),
        "/refresh.js" => ok("text/javascript; charset=utf-8", include_str!("../../../templates/refresh.js")),
        "/icon.svg" => ok("image/svg+xml", include_str!("../../../templates/icon.svg")),
        _ => missing(StatusCode::NOT_FOUND, "there is no page at this address"),
    }
}

/// As bytes, because a name need not be UTF-8. Empty if it is absent.
fn parameter(request: &Request, key: &str) -> Vec<u8> {
    let mut pairs = request.uri().query().unwrap_or_default().split('&');
    let value = pairs.find_map(|pair| pair.strip_prefix(key)?.strip_prefix('=')).unwrap_or_default();
    percent_decode_str(&value.replace('+', " ")).collect()
}

fn html(page: &impl Template) -> Response {
    match page.render() {
        Ok(text) => ok("text/html; charset=utf-8", text),
        Err(error) => refusal(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}
