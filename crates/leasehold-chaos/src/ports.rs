//! Free ports on loopback.

use std::net::{TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST: u32 = 10_240;
/// A Redis Cluster node also listens this far above its port. Redis 6 has no option to change that.
const BUS_OFFSET: u32 = 10_000;
/// The ports end where their bus ports begin.
const COUNT: u32 = BUS_OFFSET / 2;
/// From here on, an outgoing connection can take a port, and keeps it for a minute after it is closed.
const FIRST_EPHEMERAL: u32 = 32_768;
const _: () = assert!(FIRST + 2 * COUNT + BUS_OFFSET <= FIRST_EPHEMERAL);

/// A loopback port that was free a moment ago. No other test gets it, or its cluster bus port, until this process
/// exits.
pub fn free_port() -> u16 {
    // Each process starts at a different offset and tries each even port once.
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let begin = std::process::id().wrapping_mul(7_919);
    let mut ports = (0..COUNT).map(|_| {
        let next = begin.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % COUNT;
        u16::try_from(FIRST + 2 * next).expect("the range fits in u16")
    });
    ports.find(|port| reserve(*port) && TcpListener::bind(("127.0.0.1", *port)).is_ok()).expect("a free port")
}

/// Marks the port as taken, so that a stopped server can restart on it. The mark is a UDP socket, at the next
/// number because Consul uses its ports for UDP too.
fn reserve(port: u16) -> bool {
    UdpSocket::bind(("127.0.0.1", port + 1)).map(std::mem::forget).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_port_stays_reserved() {
        assert!(!reserve(free_port()));
    }
}
