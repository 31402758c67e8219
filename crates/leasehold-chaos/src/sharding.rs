//! A sharding proxy for Redis. Like Envoy, it sends a script to the shard of its first key, and ignores the others.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread;

use crate::resp::{self, Client, Reply};
use crate::servers::RedisServer;

/// How the proxy behaves.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The fields `server` and `mode` of its reply to `HELLO 3`. Without them, it rejects RESP3.
    pub hello: Option<(&'static str, &'static str)>,
    /// Whether it answers `INFO`, with `cluster_enabled:1`.
    pub has_info: bool,
    /// Whether it hashes only the hash tag of a key that has one.
    pub has_hash_tags: bool,
}

impl Options {
    /// Envoy 1.40 with `enable_hashtagging`.
    pub const ENVOY: Self = Self { hello: None, has_info: true, has_hash_tags: true };
}

/// A proxy and its shards. It listens until the process ends.
#[derive(Debug)]
pub struct ShardingProxy {
    /// The servers behind it.
    pub shards: Vec<RedisServer>,
    port: u16,
}

impl ShardingProxy {
    /// Starts a proxy in front of this many new servers.
    #[must_use]
    pub fn start(shards: usize, options: Options) -> Self {
        Self::over((0..shards).map(|_| RedisServer::start()).collect(), options)
    }

    /// Starts a proxy in front of these servers.
    #[must_use]
    pub fn over(shards: Vec<RedisServer>, options: Options) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port is free");
        let port = listener.local_addr().expect("it is bound").port();
        let ports: Vec<_> = shards.iter().map(RedisServer::port).collect();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let ports = ports.clone();
                thread::spawn(move || serve(client, &ports, options));
            }
        });
        Self { shards, port }
    }

    /// The port on which it listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Its `redis://` URL.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }
}

fn serve(mut client: TcpStream, ports: &[u16], options: Options) -> io::Result<()> {
    client.set_nodelay(true)?;
    let shards = ports.iter().map(|port| Client::connect((Ipv4Addr::LOCALHOST, *port)));
    let mut shards = shards.collect::<io::Result<Vec<_>>>()?;
    let mut buffer = Vec::new();
    let mut chunk = [0; 16_384];
    while let length @ 1.. = client.read(&mut chunk)? {
        buffer.extend_from_slice(&chunk[..length]);
        while let Some((command, length)) = resp::parse_command(&buffer) {
            buffer.drain(..length);
            client.write_all(&answer(&command, &mut shards, options)?)?;
        }
    }
    Ok(())
}

fn answer(command: &[Vec<u8>], shards: &mut [Client], options: Options) -> io::Result<Vec<u8>> {
    let name = String::from_utf8_lossy(&command[0]);
    let reply = match &*name {
        "HELLO" => return Ok(hello(options).into_bytes()),
        "INFO" if options.has_info => Reply::Bulk(Some(b"cluster_enabled:1\r\n".to_vec())),
        "INFO" | "SUBSCRIBE" | "WAIT" => Reply::Error(format!("ERR unknown command '{name}'")),
        "SCAN" => {
            let mut joined = Vec::new();
            for shard in shards {
                if let Reply::Array(Some(cursor_and_keys)) = shard.call(command)? {
                    joined.extend(cursor_and_keys);
                }
            }
            Reply::Array(Some(joined))
        }
        _ => {
            let key = command.get(if name.starts_with("EVAL") { 3 } else { 1 });
            let shard = key.map_or(0, |key| hash(key, options)) % shards.len();
            shards[shard].call(command)?
        }
    };
    Ok(encode(&reply))
}

fn hello(options: Options) -> String {
    match options.hello {
        Some((server, mode)) => format!("%2\r\n+server\r\n+{server}\r\n+mode\r\n+{mode}\r\n"),
        None => "-NOPROTO unsupported protocol version\r\n".into(),
    }
}

/// Unrelated to the slots of Redis Cluster.
fn hash(key: &[u8], options: Options) -> usize {
    let key = String::from_utf8_lossy(key);
    let tag = key.split_once('{').and_then(|(_, rest)| Some(rest.split_once('}')?.0));
    let mut hasher = DefaultHasher::new();
    tag.filter(|tag| options.has_hash_tags && !tag.is_empty()).unwrap_or(&key).hash(&mut hasher);
    hasher.finish().to_le_bytes()[0].into()
}

fn encode(reply: &Reply) -> Vec<u8> {
    match reply {
        Reply::Simple(text) => format!("+{text}\r\n").into_bytes(),
        Reply::Error(text) => format!("-{text}\r\n").into_bytes(),
        Reply::Int(number) => format!(":{number}\r\n").into_bytes(),
        Reply::Bulk(None) | Reply::Array(None) => b"$-1\r\n".to_vec(),
        Reply::Bulk(Some(bytes)) => [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat(),
        Reply::Array(Some(items)) => {
            format!("*{}\r\n", items.len()).bytes().chain(items.iter().flat_map(encode)).collect()
        }
    }
}
