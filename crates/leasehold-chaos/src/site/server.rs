//! The faults that any server can suffer.

/// The process of a server.
pub trait Server {
    /// Sends SIGKILL and waits for the exit.
    fn kill9(&mut self);
    /// Shuts the server down in an orderly way. An API server has no data, and is killed.
    fn stop(&mut self);
    /// Kills the server if it runs, and starts it again. Does not wait for an election.
    fn restart(&mut self);
    /// Sends SIGSTOP.
    fn pause(&mut self);
    /// Sends SIGCONT.
    fn resume(&mut self);
}

macro_rules! server {
    ($type:ty, $stop:ident, $restart:ident) => {
        server!($type: kill9 = kill9, stop = $stop, restart = $restart, pause = pause, resume = resume);
    };
    ($type:ty: $($method:ident = $inherent:ident),*) => {
        impl Server for $type {
            $(fn $method(&mut self) {
                Self::$inherent(self);
            })*
        }
    };
}

server!(crate::consul::ConsulAgent, stop, restart_without_waiting);
server!(crate::etcd::EtcdServer, stop, restart);
server!(crate::kubernetes::ApiServer, kill9, restart);
server!(crate::postgres::PostgresServer, stop, restart);
server!(crate::servers::RedisServer, stop, restart);
