//! What distinguishes a Redis that is rented from a provider. [`Builder::rented`] starts such a server.
//!
//! [`Builder::rented`]: crate::servers::Builder::rented

/// The restricted user.
pub const USER: &str = "locks";
/// The password of [`USER`].
pub const PASSWORD: &str = "tenant-secret";
/// The prefix in the manual's ACL line.
pub const PREFIX: &str = "lock:";
pub(crate) const ADMIN_PASSWORD: &str = "admin-secret";

/// The server's arguments, without its users. Not even the admin has `CONFIG` or `CLIENT`.
#[rustfmt::skip]
pub const SETTINGS: [&str; 14] = [
    "--maxmemory", "30mb",
    "--maxmemory-policy", "volatile-lru",
    "--rename-command", "CONFIG", "",
    "--rename-command", "CLIENT", "",
    "--databases", "1",
    "--timeout", "2",
];

/// The permissions in the manual's ACL line for the keys with this prefix, and `+scan`.
pub fn permissions(prefix: &str) -> String {
    // Read at run time, so that an edit of the page does not rebuild every test.
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/stores/redis.md");
    let page = std::fs::read_to_string(page).expect("the manual is in the checkout");
    let start = format!("ACL SETUSER {USER} on >PASSWORD ~{PREFIX}* ");
    let rest = page.lines().find_map(|line| line.strip_prefix(&start)).expect("the page has the ACL line");
    // Redis accepts no pattern after `~*`.
    format!("{rest} +scan ~{prefix}*")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::RedisServer;

    #[test]
    #[ignore = "needs redis"]
    fn server_has_every_restriction() {
        let server = RedisServer::builder().rented(PREFIX).start();
        let anonymous = crate::resp::Client::connect(server.address()).unwrap().call(&["PING"]).unwrap();
        assert!(anonymous.to_string().starts_with("NOAUTH"), "a URL that loses its login must fail");
        for command in [&["CONFIG", "GET", "maxmemory"], &["CLIENT", "SETNAME", "a"]] {
            assert!(server.cli(command).starts_with("ERR unknown command"), "{command:?}");
        }
        assert_eq!(server.cli(&["SELECT", "1"]), "ERR DB index is out of range");
        let memory = server.cli(&["INFO", "memory"]);
        assert!(memory.contains("maxmemory_human:30.00M") && memory.contains("policy:volatile-lru"));

        let mut user = server.connect();
        let mut call = |command: &[&str]| user.call(command).unwrap().to_string();
        assert_eq!(call(&["AUTH", USER, PASSWORD]), "OK");
        assert_eq!(call(&["SET", "lock:a", "1"]), "OK");
        assert!(call(&["SET", "a", "1"]).starts_with("NOPERM"));
        assert!(call(&["INCR", "lock:a"]).starts_with("NOPERM"));
        crate::eventually("the idle connection is closed", || {
            server.cli(&["INFO", "clients"]).lines().any(|line| line == "connected_clients:1")
        });
    }
}
