//! Several users of one machine. Without root these tests need subordinate ids (`/etc/subuid`).

use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, closed_port};
use crate::manual::book::shell_block;
use crate::usage::resources::urls;

/// `as UID GROUPS COMMAND..` runs a command as that user, who may not be able to reach the build folder.
const PREAMBLE: &str = r#"
    cd "$(mktemp -d)" && chmod 755 . || exit
    trap "rm -r '$PWD'" EXIT
    L=$(command -v $L)
    ln "$L" program 2> /dev/null || cp "$L" program
    L=$PWD/program
    unset LEASEHOLD_STORE
    as() { setpriv --reuid "$1" --regid "$1" --groups "$2" "${@:3}"; }
"#;

/// Runs a script as root, checks what it prints, and returns its standard error.
#[track_caller]
pub(crate) fn as_root(script: &str, printed: &str) -> String {
    let env = TestEnv::new();
    env.expect(&root_command(&env, script), 0, printed)
}

/// Saves a script, and returns the shell command that runs it as root.
pub(crate) fn root_command(env: &TestEnv, script: &str) -> String {
    std::fs::write(env.path("script"), [PREAMBLE, script].concat()).unwrap();
    let root = if rustix::process::geteuid().is_root() { "" } else { "unshare --map-auto --map-root-user" };
    format!("{root} bash script")
}

/// Wraps a script for [`as_root`], so that it looks for the default configuration files but cannot see the system's.
fn with_default_files(script: &str) -> String {
    format!(
        "export -f as; unshare --mount bash /dev/fd/3 3<<'END'
        [ ! -d /etc/leasehold ] || mount -t tmpfs none /etc/leasehold || exit
        unset LEASEHOLD_CONFIG XDG_CONFIG_HOME
        {script}\nEND"
    )
}

#[test]
#[ignore = "needs users, namespaces"]
fn users_own_configuration_is_read() {
    let script = r#"export HOME=$PWD
        for folder in .config xdg; do
            mkdir -p $folder/leasehold; echo "run.label = 'from-$folder'" > $folder/leasehold/config.toml
        done
        { $L config show; XDG_CONFIG_HOME=$PWD/xdg $L config show; } | grep -o 'from-[.a-z]*'"#;
    as_root(&with_default_files(script), "from-.config\nfrom-xdg\n");
}

#[test]
#[ignore = "needs users"]
fn files_created_by_root_in_a_users_home_belong_to_that_user() {
    let script = "install -d -o 41001 -g 41001 home; export HOME=$PWD/home
        $L run x -- find home ! -uid 41001 && as 41001 41001 $L run x -- echo ran";
    as_root(script, "ran\n");
}

#[test]
#[ignore = "needs users"]
fn group_shares_the_documented_directory_and_a_killed_holder_blocks_nobody() {
    let setup =
        shell_block("docs/guides/scripts.md", "install -d").replace("/var/lib", "~").replace("/etc", "~");
    let script = "export LEASEHOLD_CONFIG=~/leasehold/config.toml; umask 077
        as 41001 backup $L run x -- echo first
        mkfifo ready; $L hold x --ttl 1h > ready & read < ready
        as 41002 backup $L run -n x -- true; echo $?
        kill -9 $!
        as 41002 backup $L run -w 30 x -- echo second
        as 41003 41003 $L --config /dev/null --store 'sqlite:~/leasehold/locks.db' ls; echo $?";
    let errors = as_root(&format!("export HOME=$PWD\n{setup}{script}"), "first\n124\nsecond\n125\n");
    assert!(errors.contains("install -d -g GROUP"), "{errors}");
}

#[test]
#[ignore = "needs users"]
fn run_under_any_process_limit_succeeds_or_exits_125_with_the_reason() {
    let script = "install -d -o 41004 home; export HOME=$PWD/home
        for limit in $(seq 9) 30; do
            as 41004 41004 prlimit --nproc=$limit $L run x -- true 2> errors
            echo $? $(grep -c 'ulimit -u' errors) $(grep -c panicked errors)
        done | sort -u";
    as_root(script, "0 0 0\n125 1 0\n");
}

#[test]
#[ignore = "needs users"]
fn lookup_without_a_thread_says_so() {
    for url in urls(&format!("localhost:{}", closed_port())) {
        // The highest limit that is too low leaves no thread for the lookup.
        let script = format!(
            "for limit in $(seq 20); do
                said=$(as 41014 41014 prlimit --nproc=$limit $L --store '{url}' ls 2>&1)
                [[ $said == *refused* ]] && break
                last=$said
            done
            echo \"$last\" >&2"
        );
        let said = as_root(&script, "");
        assert!(said.contains("DNS lookup of localhost") && said.contains("thread"), "{url}: {said}");
        assert!(
            said.contains("ulimit -u") && !said.contains('?') && said.lines().count() == 1,
            "{url}: {said}"
        );
    }
}

#[test]
#[ignore = "needs users, redis"]
fn concurrent_lookups_share_the_only_thread_that_can_be_started() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let nodes = servers.each_ref().map(|server| format!("node=redis://localhost:{}", server.port()));
    // Each lookup takes long enough for the others to begin meanwhile.
    let script = format!(
        r#"cat > slow.c <<'C'
#define _GNU_SOURCE
#include <dlfcn.h>
#include <unistd.h>
int getaddrinfo(void *a, void *b, void *c, void *d) {{
  usleep(100000);
  return ((int (*)(void *, void *, void *, void *))dlsym(RTLD_NEXT, "getaddrinfo"))(a, b, c, d);
}}
C
        cc -shared -fPIC -o slow.so slow.c -ldl
        ls_on() {{ as 41016 41016 prlimit --nproc=$limit env LD_PRELOAD=$PWD/slow.so $L --store "$1" ls &> said; }}
        for limit in $(seq 20); do ls_on redis://localhost:{} && break; done
        ls_on 'quorum:?{}' && echo listed || cat said"#,
        servers[0].port(),
        nodes.join("&")
    );
    as_root(&script, "listed\n");
}

#[test]
#[ignore = "needs users, redis"]
fn holder_that_cannot_start_a_thread_reconnects_to_the_last_address() {
    let server = RedisServer::start();
    let script = format!(
        r"export LEASEHOLD_STORE=redis://localhost:{0}
        mkfifo ready
        setpriv --reuid 41015 --regid 41015 --clear-groups $L hold x --ttl 1m --parent $$ > ready & read < ready
        # An idle thread of tokio's pool could still do a lookup.
        while grep -qs tokio /proc/$!/task/*/comm; do sleep 0.1; done
        as 41015 41015 prlimit --pid $! --nproc=1
        exec 3<> /dev/tcp/127.0.0.1/{0}
        printf 'CLIENT KILL TYPE pubsub\r\nCLIENT KILL TYPE normal\r\n' >&3; read <&3; read <&3
        kill $!; wait $!
        $L run -n x -- echo released",
        server.port()
    );
    let said = as_root(&script, "released\n");
    assert!(!said.contains("cannot start a thread"), "{said}");
}

#[test]
#[ignore = "needs users"]
fn run_names_the_process_limit_if_it_cannot_start_a_thread_for_events_or_signals() {
    // Not root's pipe: the back end for macOS opens /dev/fd/N, for which Linux checks the permissions again.
    let script = "for how in '$L run --status-fd 3 3>/dev/null' 'env --block-signal=TERM $L run'; do
            L=$L as 41005 41005 prlimit --nproc=1 sh -c \"exec $how --store memory: x -- true\" 2>&1 | grep -c 'ulimit -u'
        done";
    as_root(script, "1\n1\n");
}

#[test]
#[ignore = "needs users"]
fn database_can_be_created_in_an_unlistable_directory() {
    as_root("mkdir -m 1733 drop; as 41001 41001 $L --store sqlite:drop/locks.db run x -- echo ran", "ran\n");
}

#[test]
#[ignore = "needs users, namespaces"]
fn inherited_home_that_is_closed_is_passed_over_only_if_the_store_is_set() {
    let script = "mkdir -m 700 home; install -d -o 41001 own; export HOME=$PWD/home
        as 41001 41001 $L --store sqlite:own/locks.db run x -- echo by flag
        LEASEHOLD_STORE=sqlite:$PWD/own/locks.db as 41001 41001 $L run x -- echo by variable
        as 41001 41001 $L run x -- echo no store; echo $?
        install -D -m 600 /dev/null own/.config/leasehold/config.toml
        HOME=$PWD/own as 41001 41001 $L --store sqlite:own/locks.db run x -- echo closed file; echo $?";
    let errors = as_root(&with_default_files(script), "by flag\nby variable\n64\n64\n");
    assert!(errors.contains("set HOME"), "{errors}");
}

#[test]
#[ignore = "needs users"]
fn database_works_under_a_umask_that_restricts_its_owner() {
    let script = r"for mask in 177 277 777; do
        install -d -o 41001 $mask; export HOME=$PWD/$mask L
        as 41001 41001 bash -c 'umask $0; $L acquire --ttl=30s x > /dev/null; $L run -w 1 x -- true; echo $?; $L run y -c umask' $mask
    done";
    as_root(script, "124\n0177\n124\n0277\n124\n0777\n");
}
