//! Who may see the dashboard.

use std::fs::File;
use std::io;
use std::net::IpAddr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HOST, HeaderValue, WWW_AUTHENTICATE};
use hyper::http::uri::Authority;
use subtle::ConstantTimeEq as _;

use super::args::DashboardArgs;
use crate::http::{Request, Response, refusal};
use crate::output::text::escaped;

const VARIABLE: &str = "LEASEHOLD_DASHBOARD_PASSWORD";
const MAX_PASSWORD: usize = 1024;

pub(super) struct Access {
    is_local: bool,
    password: Option<String>,
}

impl Access {
    pub(super) fn new(args: &DashboardArgs) -> Result<Self, String> {
        let password =
            match (&args.password_file, std::env::var_os(VARIABLE)) {
                (Some(path), _) => Some(File::open(path).and_then(read_password).map_err(|error| {
                    format!("--password-file {}: {error}", escaped(&path.to_string_lossy()))
                })?),
                (None, Some(text)) if !args.no_password => Some(
                    read_password(text.as_encoded_bytes()).map_err(|error| format!("{VARIABLE}: {error}"))?,
                ),
                _ => None,
            };
        let is_local = args.listen.ip().to_canonical().is_loopback();
        if !is_local && password.is_none() && !args.no_password {
            return Err(format!(
                "other hosts can reach {}: set --password-file or {VARIABLE}, or add --no-password",
                args.listen
            ));
        }
        Ok(Self { is_local, password })
    }

    /// The answer to a request that is not admitted.
    pub(super) fn refusal(&self, request: &Request) -> Option<Response> {
        let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
        // Otherwise any web site could point its own name at 127.0.0.1, and read the page through a visitor's browser.
        if self.is_local && !header(HOST).is_some_and(is_local_host) {
            return Some(refusal(StatusCode::FORBIDDEN, "the Host must be localhost or a loopback address"));
        }
        let password = self.password.as_ref()?.as_bytes();
        if header(AUTHORIZATION).and_then(basic_password).is_some_and(|given| given.ct_eq(password).into()) {
            return None;
        }
        let mut response = refusal(StatusCode::UNAUTHORIZED, "give the password, with any user name");
        let challenge = HeaderValue::from_static(r#"Basic realm="Leasehold", charset="UTF-8""#);
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        Some(response)
    }
}

/// Leaves out the byte order mark and the white space that editors add.
fn read_password(source: impl io::Read) -> io::Result<String> {
    let text = io::read_to_string(source.take(MAX_PASSWORD as u64 + 1))?;
    let password = text.trim_start_matches('\u{feff}').trim();
    if password.is_empty() || text.len() > MAX_PASSWORD || password.contains(char::is_control) {
        return Err(io::Error::other(format!("expected one line of UTF-8, of 1 to {MAX_PASSWORD} bytes")));
    }
    Ok(password.to_owned())
}

fn is_local_host(header: &str) -> bool {
    header.parse::<Authority>().is_ok_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
    })
}

fn basic_password(header: &str) -> Option<Vec<u8>> {
    let (_, encoded) = header.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let login = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    login.splitn(2, |&byte| byte == b':').nth(1).map(<[u8]>::to_vec)
}
