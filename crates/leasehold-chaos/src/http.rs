//! Minimal HTTP/1.1: message framing, and a client that uses one connection per request.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::WAIT_TIMEOUT;

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The raw header lines, without the status line.
    pub head: String,
    /// The body, without its framing.
    pub body: String,
}

/// The offset just past the empty line that ends the head.
fn head_end(bytes: &[u8]) -> Option<usize> {
    bytes.windows(4).position(|window| window == b"\r\n\r\n").map(|at| at + 4)
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        key.trim().eq_ignore_ascii_case(name).then(|| value.trim())
    })
}

/// The body that starts at `from` and the offset of the next message, or `None` if incomplete.
fn body(head: &str, bytes: &[u8], from: usize) -> Option<(Vec<u8>, usize)> {
    if header(head, "transfer-encoding").is_some_and(|coding| coding.eq_ignore_ascii_case("chunked")) {
        return chunked(bytes, from);
    }
    let length = header(head, "content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
    Some((bytes.get(from..from + length)?.to_vec(), from + length))
}

fn chunked(bytes: &[u8], mut at: usize) -> Option<(Vec<u8>, usize)> {
    let mut body = Vec::new();
    loop {
        let line = bytes.get(at..)?.windows(2).position(|pair| pair == b"\r\n")?;
        let size = std::str::from_utf8(&bytes[at..at + line]).ok()?;
        let size = usize::from_str_radix(size.split(';').next()?.trim(), 16).ok()?;
        at += line + 2;
        body.extend_from_slice(bytes.get(at..at + size)?);
        bytes.get(at + size..at + size + 2)?;
        at += size + 2;
        if size == 0 {
            return Some((body, at));
        }
    }
}

/// Parses the first request into method, path with query, and body. Also returns its length. Returns `None`
/// if it is incomplete.
pub(crate) fn parse_request(bytes: &[u8]) -> Option<(Vec<Vec<u8>>, usize)> {
    let start = head_end(bytes)?;
    let head = String::from_utf8_lossy(&bytes[..start]).into_owned();
    let mut words = head.split_whitespace();
    let (method, path) = (words.next()?.as_bytes().to_vec(), words.next()?.as_bytes().to_vec());
    let (body, end) = body(&head, bytes, start)?;
    Some((vec![method, path, body], end))
}

/// The first response in `bytes` and its length, or `None` if incomplete.
pub(crate) fn parse_response(bytes: &[u8]) -> Option<(Response, usize)> {
    let start = head_end(bytes)?;
    let head = String::from_utf8_lossy(&bytes[..start]).into_owned();
    let status = head.split_whitespace().nth(1)?.parse().ok()?;
    let (body, end) = if status == 204 || status == 304 || (100..200).contains(&status) {
        (Vec::new(), start)
    } else {
        body(&head, bytes, start)?
    };
    let (_, fields) = head.split_once("\r\n")?;
    let body = String::from_utf8_lossy(&body).into_owned();
    Some((Response { status, head: fields.into(), body }, end))
}

/// Sends a request to a loopback port on a new connection and waits for the response.
pub fn request(
    port: u16,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> io::Result<Response> {
    request_within(WAIT_TIMEOUT, ([127, 0, 0, 1], port).into(), method, path, headers, body)
}

/// Like [`request`], to any address and with a custom timeout.
pub fn request_within(
    timeout: Duration,
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> io::Result<Response> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    let fields = headers.iter().fold(String::new(), |all, (name, value)| all + name + ": " + value + "\r\n");
    let length = body.len();
    stream.write_all(
        format!(
            "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{fields}\
             Content-Length: {length}\r\n\r\n{body}"
        )
        .as_bytes(),
    )?;
    let (mut received, mut chunk) = (Vec::new(), [0; 16 * 1024]);
    loop {
        if let Some((response, _)) = parse_response(&received) {
            return Ok(response);
        }
        match stream.read(&mut chunk)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => received.extend_from_slice(&chunk[..read]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_framed_by_their_length() {
        let bytes = b"PUT /v1/kv/a?acquire=1 HTTP/1.1\r\nhost: x\r\nContent-length: 3\r\n\r\nabcGET /";
        let (words, length) = parse_request(bytes).unwrap();
        assert_eq!(words, [&b"PUT"[..], b"/v1/kv/a?acquire=1", b"abc"]);
        assert_eq!(&bytes[length..], b"GET /");
        for cut in 0..length {
            assert!(parse_request(&bytes[..cut]).is_none(), "{cut}");
        }
    }

    #[test]
    fn responses_are_framed_by_length_and_by_chunks() {
        let plain = b"HTTP/1.1 409 Conflict\r\nContent-Length: 2\r\nX-A: b\r\n\r\n[]";
        let (response, length) = parse_response(plain).unwrap();
        assert_eq!((response.status, &*response.body, length), (409, "[]", plain.len()));
        assert!(response.head.contains("X-A: b"), "{response:?}");
        let chunks = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n1\r\nd\r\n0\r\n\r\n";
        assert_eq!(parse_response(chunks).unwrap().0.body, "abcd");
        for cut in 0..chunks.len() {
            assert!(parse_response(&chunks[..cut]).is_none(), "{cut}");
        }
        assert_eq!(parse_response(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap().0.status, 204);
    }

    #[test]
    #[ignore = "needs consul"]
    fn proxy_drops_only_the_matching_response() {
        use crate::proxy::{Fault, Proxy};
        let agent = crate::consul::ConsulAgent::start();
        let proxy = Proxy::start_http(agent.port());
        let put = |key: &str| request(proxy.port(), "PUT", &format!("/v1/kv/{key}?flags=7"), &[], "value");
        assert_eq!(put("a").unwrap().body.trim(), "true");
        let command = &proxy.commands()[0];
        assert_eq!(
            (command.name(), command.args.len(), &command.args[2][..]),
            ("PUT".into(), 3, &b"value"[..])
        );
        assert!(command.contains("/kv/a?flags") && !command.contains("/kv/b"), "{command:?}");
        assert_eq!((proxy.commands().len(), proxy.round_trips()), (1, 1));
        let lost = proxy.inject(Fault::CutBeforeReply, |command| command.contains("/kv/b"));
        put("a").unwrap();
        assert!(!lost.happened());
        assert!(put("b").is_err());
        lost.wait();
        assert_eq!(agent.ask("GET", "/v1/kv/b?raw", ""), "value");
    }
}
