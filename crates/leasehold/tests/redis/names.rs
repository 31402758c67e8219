//! A server that is reached by a host name.

use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::servers::RedisServer;

use crate::support::faults::{connect, lock, unlock};

#[test]
fn host_name_costs_one_command_to_connect_and_needs_no_permission() {
    let server = RedisServer::builder().user("app on >secret ~* &* +@all -info").start();
    let commands = |host: &str| {
        let proxy = Proxy::start(server.port());
        let locks = connect(&format!("redis://{host}:{}?timeout=60s&grace=off", proxy.port()));
        let to_connect = proxy.commands().len();
        proxy.forget();
        unlock(lock(&locks.mutex("a").renew(false)));
        assert_eq!(proxy.count(|command| !command.is_script()), 0);
        to_connect
    };
    // The first connection loads a script.
    connect(&server.url());
    let by_address = commands("127.0.0.1");
    assert_eq!([commands("localhost"), commands("app:secret@localhost")], [by_address + 1; 2]);
}
