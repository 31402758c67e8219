//! Files that are too large, and connections without a free descriptor.

use crate::common::{CLOSE_INHERITED, TestEnv, closed_port, text};

const MAX_FILE_BYTES: u64 = 16 << 20;

/// A URL of each kind of store that connects to `server`.
pub(crate) fn urls(server: &str) -> [String; 7] {
    [
        format!("redis://{server}"),
        format!("redis+sentinel://{server}/master"),
        format!("redis+cluster://{server}"),
        format!("postgres://app@{server}/shop"),
        format!("etcd://{server}"),
        format!("consul://{server}"),
        format!("kubernetes+http://{server}/shop"),
    ]
}

#[test]
fn lack_of_descriptors_is_not_blamed_on_the_address() {
    let (env, port) = (TestEnv::new(), closed_port());
    let [by_name, by_address] = ["localhost", "127.0.0.1"].map(|host| urls(&format!("{host}:{port}")));
    for url in by_name.into_iter().chain(by_address).chain([format!("rediss://127.0.0.1:{port}")]) {
        // The highest limit that is too low leaves no descriptor for the lookup or the socket.
        let script = format!(
            "{CLOSE_INHERITED}
            for limit in $(seq 4 40); do
                said=$(ulimit -n $limit; exec $L --store '{url}' ls 2>&1)
                [[ $said == *refused* ]] && break
                last=$said
            done
            echo \"$last\" >&2"
        );
        let said = env.expect(&script, 0, "");
        assert!(said.contains(&format!(":{port}")) && said.contains("Too many open files"), "{url}: {said}");
        assert!(said.contains("ulimit -n") && !said.contains('?'), "{url}: {said}");
    }
}

#[test]
fn file_above_the_size_limit_is_a_usage_error() {
    let (env, server) = (TestEnv::new(), format!("127.0.0.1:{}", closed_port()));
    std::fs::File::create(env.path("large")).unwrap().set_len(MAX_FILE_BYTES + 1).unwrap();
    for (flag, value) in [
        ("--store", format!("redis://{server}?password_file=large")),
        ("--store", format!("rediss://{server}?ca=large")),
        ("--store", format!("postgres://{server}/shop?user_file=large")),
        ("--store", format!("postgres://app@{server}/shop?sslmode=verify-full&sslrootcert=large")),
        ("--store", format!("etcd://app@{server}?password_file=large")),
        ("--store", format!("consul://{server}?token_file=large")),
        ("--store", format!("kubernetes+http://{server}/shop?token_file=large")),
        ("--config", "large".into()),
    ] {
        let output = env.exits(64, [flag, &value, "ls"]);
        let said = text(&output.stderr);
        assert!(said.contains("large") && said.contains("larger than 16 MiB"), "{value}: {said:.300}");
    }
}

#[test]
fn pipe_is_read_up_to_the_size_limit() {
    let (env, url) = (TestEnv::new(), format!("rediss://127.0.0.1:{}?ca=/dev/stdin", closed_port()));
    // The writer is cut off only if the reader stops early.
    let script = format!(
        "head -c {} /dev/zero | $L --store '{url}' ls; echo $? $((PIPESTATUS > 0))",
        2 * MAX_FILE_BYTES,
    );
    let said = env.expect(&script, 0, "64 1\n");
    assert!(said.contains("larger than 16 MiB"), "{said}");
    let script = format!("head -c {MAX_FILE_BYTES} /dev/zero | $L --store '{url}' ls");
    let said = env.expect(&script, 64, "");
    assert!(said.contains("holds no certificate"), "{said}");
}
