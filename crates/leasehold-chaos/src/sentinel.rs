//! A real Redis Sentinel deployment: a master, its replicas and the sentinels.

use std::time::{Duration, Instant};

use crate::network::Host;
use crate::servers::{Builder, RedisServer};
use crate::within;

/// The master's name in the sentinels' configuration.
pub const MASTER: &str = "mymaster";

/// The timeout for sentinels to converge. After a stall of two seconds they enter TILT mode and do nothing
/// for 30 s.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(150);

/// Options for a [`Deployment`].
#[derive(Clone, Debug)]
pub struct Layout {
    replicas: usize,
    sentinels: usize,
    down_after_ms: u32,
    args: Vec<String>,
    sentinel_password: Option<String>,
    own_clocks: bool,
    sentinel_user: Option<String>,
}

impl Default for Layout {
    /// Two replicas, and three sentinels with a quorum of two. A master is down after 1.5 s of silence. With
    /// less, sentinels would suspect every new master, because they wait a second before connecting to it.
    fn default() -> Self {
        Self {
            replicas: 2,
            sentinels: 3,
            down_after_ms: 1_500,
            args: Vec::new(),
            sentinel_password: None,
            own_clocks: false,
            sentinel_user: None,
        }
    }
}

impl Layout {
    /// Adds server arguments for the master and its replicas.
    #[must_use]
    pub fn args<A: Into<String>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Makes the sentinels require this password.
    #[must_use]
    pub fn sentinel_password(mut self, password: &str) -> Self {
        self.sentinel_password = Some(password.into());
        self
    }

    /// Adds a user to the sentinels, with a rule as in `ACL SETUSER`.
    #[must_use]
    pub fn sentinel_user(mut self, rule: &str) -> Self {
        self.sentinel_user = Some(rule.into());
        self
    }

    /// Enables [`RedisServer::set_clock_offset`] on each server. Requires `cc`.
    #[must_use]
    pub fn own_clocks(mut self) -> Self {
        self.own_clocks = true;
        self
    }

    /// Sets how long a master must be silent to count as down.
    #[must_use]
    pub fn down_after_ms(mut self, millis: u32) -> Self {
        self.down_after_ms = millis;
        self
    }

    /// Sets the number of sentinels.
    #[must_use]
    pub fn sentinels(mut self, count: usize) -> Self {
        self.sentinels = count;
        self
    }

    /// Starts a single sentinel that monitors the master on this loopback port.
    #[track_caller]
    #[must_use]
    pub fn watching(&self, master: u16) -> RedisServer {
        self.sentinel("127.0.0.1", master).start()
    }

    fn sentinel(&self, ip: &str, port: u16) -> Builder {
        let mut conf = format!(
            "sentinel monitor {MASTER} {ip} {port} {}\n\
             sentinel down-after-milliseconds {MASTER} {}\n\
             sentinel failover-timeout {MASTER} 3000\n\
             sentinel parallel-syncs {MASTER} 5\n",
            self.sentinels / 2 + 1,
            self.down_after_ms
        );
        if let Some(password) = &self.sentinel_password {
            conf.push_str("requirepass ");
            conf.push_str(password);
            conf.push('\n');
        }
        if let Some(rule) = &self.sentinel_user {
            conf.push_str("user ");
            conf.push_str(rule);
            conf.push('\n');
        }
        let mut builder = RedisServer::builder().sentinel(conf);
        if let Some(password) = &self.sentinel_password {
            builder = builder.client_password(password);
        }
        builder
    }

    fn server(&self) -> Builder {
        // Frequent pings help replicas catch up quickly after a restart or failover.
        let server = RedisServer::builder().args(["--repl-ping-replica-period", "1"]).args(self.args.clone());
        if self.own_clocks { server.own_clock() } else { server }
    }

    /// Starts the deployment and waits until it has [settled](Deployment::settle).
    #[track_caller]
    #[must_use]
    pub fn start(self) -> Deployment {
        let master = self.server().start();
        let mut servers: Vec<_> =
            (0..self.replicas).map(|_| self.server().replica_of(master.port()).start()).collect();
        servers.insert(0, master);
        let sentinels: Vec<_> = (0..self.sentinels).map(|_| self.watching(servers[0].port())).collect();
        let deployment = Deployment { servers, sentinels };
        deployment.settle();
        deployment
    }

    /// The same with a server and a sentinel on each host. The first server is the master.
    #[track_caller]
    #[must_use]
    pub fn start_on(self, hosts: &[Host]) -> Deployment {
        let layout = self.sentinels(hosts.len());
        let mut servers = vec![layout.server().on(&hosts[0]).start()];
        let (ip, port) = (servers[0].ip(), servers[0].port());
        let replica = layout.server().args(["--replicaof", &ip, &port.to_string()]);
        servers.extend(hosts[1..].iter().map(|host| replica.clone().on(host).start()));
        let sentinels = hosts.iter().map(|host| layout.sentinel(&ip, port).on(host).start()).collect();
        let deployment = Deployment { servers, sentinels };
        deployment.settle();
        deployment
    }
}

/// A master with its replicas and sentinels, all killed on drop.
#[derive(Debug)]
pub struct Deployment {
    /// The data servers. Any of them may be the master.
    pub servers: Vec<RedisServer>,
    /// The sentinels.
    pub sentinels: Vec<RedisServer>,
}

impl Deployment {
    /// Starts a deployment with [`Layout::default`].
    #[track_caller]
    #[must_use]
    pub fn start() -> Self {
        Layout::default().start()
    }

    /// Keeps a stalled master from being replaced, for tests that expect no failover.
    #[must_use]
    #[track_caller]
    pub fn without_failover(self) -> Self {
        for sentinel in &self.sentinels {
            assert_eq!(sentinel.cli(&["SENTINEL", "SET", MASTER, "down-after-milliseconds", "60000"]), "OK");
        }
        self
    }

    /// The store URL with all sentinels.
    pub fn url(&self) -> String {
        let hosts: Vec<_> = self.sentinels.iter().map(RedisServer::address).collect();
        format!("redis+sentinel://{}/{MASTER}", hosts.join(","))
    }

    /// The index of the master according to this sentinel.
    #[track_caller]
    pub fn master_according_to(&self, sentinel: usize) -> usize {
        let reply = self.sentinels[sentinel].cli(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER]);
        let address = reply.replace('\n', ":");
        let known = self.servers.iter().position(|server| server.address() == address);
        known.unwrap_or_else(|| panic!("sentinel {sentinel} names {reply}"))
    }

    /// The index of the master according to the first sentinel.
    #[track_caller]
    pub fn master(&self) -> usize {
        self.master_according_to(0)
    }

    /// Waits until every sentinel knows the others and has seen each replica report its role, and all
    /// replicas are connected.
    ///
    /// A sentinel polls a replica every ten seconds. If it still sees a former master as a master, it demotes
    /// that server even if the others have just promoted it, which leaves no master for 30 s.
    #[track_caller]
    pub fn settle(&self) {
        // The tests themselves run with the default periods.
        self.set_periods("500", "200");
        self.wait_until_settled();
        self.set_periods("10000", "2000");
    }

    /// Sets how often sentinels poll the servers and announce themselves, in milliseconds. Redis 6 cannot.
    fn set_periods(&self, poll: &str, announce: &str) {
        for sentinel in &self.sentinels {
            sentinel.cli(&["SENTINEL", "DEBUG", "INFO-PERIOD", poll, "PUBLISH-PERIOD", announce]);
        }
    }

    #[track_caller]
    fn wait_until_settled(&self) {
        for (number, sentinel) in self.sentinels.iter().enumerate() {
            within(SETTLE_TIMEOUT, "every sentinel knows the others, the master and its replicas", || {
                let info = fields(&sentinel.cli(&["SENTINEL", "MASTER", MASTER]));
                let replicas = fields(&sentinel.cli(&["SENTINEL", "REPLICAS", MASTER]));
                let all_report = |key: &str, value: &str| {
                    let matching = replicas.iter().filter(|(k, v)| k == key && v == value);
                    matching.count() == self.servers.len() - 1
                };
                let has =
                    |key: &str, value: usize| info.iter().any(|(k, v)| k == key && *v == value.to_string());
                info.iter().any(|(key, value)| key == "flags" && value == "master")
                    && has("num-other-sentinels", self.sentinels.len() - 1)
                    && has("num-slaves", self.servers.len() - 1)
                    && all_report("flags", "slave")
                    && all_report("role-reported", "slave")
                    && self.master_according_to(number) == self.master()
            });
        }
        let count = format!("connected_slaves:{}", self.servers.len() - 1);
        within(SETTLE_TIMEOUT, "the master has its replicas", || {
            let info = self.servers[self.master()].ask(&["INFO", "replication"]);
            info.contains("role:master")
                && info.contains(&count)
                && info.matches("state=online").count() == self.servers.len() - 1
        });
    }

    /// Waits until a sentinel reports a master other than `old`. Returns its index and the time of the
    /// report, which is up to a second after the promotion.
    #[track_caller]
    pub fn promoted(&self, old: usize) -> (usize, Instant) {
        let mut new = None;
        let running: Vec<_> =
            (0..self.sentinels.len()).filter(|number| self.sentinels[*number].is_running()).collect();
        within(SETTLE_TIMEOUT, "a sentinel names another master", || {
            new =
                running.iter().map(|number| self.master_according_to(*number)).find(|master| *master != old);
            new.is_some()
        });
        (new.expect("the wait succeeded"), Instant::now())
    }

    /// Forces a failover while the master is running, and returns the new master's index. Retries if the
    /// sentinels abort it, which happens when a newly demoted server is slow to confirm its promotion.
    #[track_caller]
    pub fn fail_over(&self) -> usize {
        let old = self.master();
        within(SETTLE_TIMEOUT, "the sentinels make another server the master", || {
            let info = fields(&self.sentinels[0].cli(&["SENTINEL", "MASTER", MASTER]));
            let is_in_progress =
                |(key, value): &(String, String)| key == "flags" && value.contains("failover_in_progress");
            if self.master() == old && !info.iter().any(is_in_progress) {
                // Fails harmlessly if a failover has just started.
                self.sentinels[0].cli(&["SENTINEL", "FAILOVER", MASTER]);
            }
            (0..self.sentinels.len()).any(|number| self.master_according_to(number) != old)
        });
        self.promoted(old).0
    }

    /// Whether the server currently reports itself as a replica.
    pub fn is_replica(&self, number: usize) -> bool {
        self.servers[number].ask(&["ROLE"]).starts_with("slave")
    }

    /// Restarts a killed server with its original port and settings.
    #[track_caller]
    pub fn revive(&mut self, number: usize) {
        self.servers[number].restart();
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        // The logs help to diagnose a failed test.
        if std::thread::panicking() {
            for (number, server) in self.servers.iter().enumerate() {
                println!("server {number}, port {}:\n{}", server.port(), server.printed());
            }
            for (number, sentinel) in self.sentinels.iter().enumerate() {
                println!("sentinel {number}:\n{}", sentinel.printed());
            }
        }
    }
}

/// The store URL for sentinels on these loopback ports.
pub fn url_via(ports: &[u16]) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    format!("redis+sentinel://{}/{MASTER}", hosts.join(","))
}

/// Parses a reply of alternating names and values.
fn fields(text: &str) -> Vec<(String, String)> {
    let lines: Vec<_> = text.lines().collect();
    lines.chunks(2).filter(|pair| pair.len() == 2).map(|pair| (pair[0].into(), pair[1].into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eventually;

    #[test]
    #[ignore = "needs redis"]
    fn killed_master_is_replaced_and_returns_as_a_replica() {
        let mut deployment = Deployment::start();
        let old = deployment.master();
        deployment.servers[old].kill9();
        let (new, _) = deployment.promoted(old);
        assert!(deployment.servers[new].cli(&["ROLE"]).starts_with("master"));
        deployment.revive(old);
        eventually("the old master is a replica", || deployment.is_replica(old));
        eventually("the first sentinel knows the new master", || deployment.master() == new);
    }
}
