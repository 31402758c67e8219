//! Runs the recipes for Go and Node.

use std::fs;
use std::io::{BufRead as _, Write as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use leasehold_chaos::site::{Kind, Site};
use rustix::process::Signal;

use super::book::read;
use crate::common::{LEASEHOLD, Running, TestEnv, eventually, parse_pid, send, text};
use crate::processes::stopping::assert_unused;

/// Prints the token, and obeys one line of input unless it is cancelled first. Then it prints the outcome, and lives
/// until its input ends. It survives INT and TERM, and HUP cancels it. Its arguments are flags.
const GO_MAIN: &str = r#"package main

import ("bufio"; "context"; "errors"; "fmt"; "os"; "os/signal"; "syscall")

func main() {
	signal.Notify(make(chan os.Signal, 1), os.Interrupt, syscall.SIGTERM)
	ctx, _ := signal.NotifyContext(context.Background(), syscall.SIGHUP)
	orders := make(chan string)
	go func() { for in := bufio.NewScanner(os.Stdin); in.Scan(); { orders <- in.Text() }; close(orders) }()
	defer func() { if bug := recover(); bug != nil { fmt.Println(bug) }; <-orders }()
	err := withLock(ctx, "x", func(ctx context.Context, token string) error {
		fmt.Println(token)
		var order string
		select {
		case order = <-orders:
		case <-ctx.Done(): fmt.Println("cancelled"); order = <-orders
		}
		switch order {
		case "panic": panic(order)
		case "fail": return errors.New(order)
		case "block": fmt.Println("blocked"); os.ReadFile("fifo")
		}
		return nil
	}, os.Args[1:]...)
	if errors.Is(err, errBusy) { fmt.Print("Busy: ") }
	if err == nil { fmt.Println("finished") } else { fmt.Println(err) }
}
"#;

/// The same in Node.
const NODE_MAIN: &str = r#"import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { Busy, withLock } from "./lock.mjs";

const stop = new AbortController(), orders = createInterface(process.stdin)[Symbol.asyncIterator]();
process.on("SIGINT", () => {}).on("SIGTERM", () => {}).on("SIGHUP", () => stop.abort(new Error("context canceled")));
console.log(await withLock("x", async (signal, token) => {
  console.log(token);
  const next = orders.next();
  await Promise.race([next, once(signal, "abort")]);
  if (signal.aborted) console.log("cancelled");
  const order = (await next).value;
  if (order === "panic" || order === "fail") throw new Error(order);
  if (order === "block") console.log("blocked"), readFileSync("fifo");
  return "finished";
}, { signal: stop.signal, flags: process.argv.slice(2) }).catch((error) => error instanceof Busy ? `${error}` : error.message));
"#;

/// Ends a worker thread that holds the lock, and lives on.
const NODE_WORKER: &str = r#"import { Worker, parentPort } from "node:worker_threads";
import { withLock } from "./lock.mjs";

if (parentPort) await withLock("x", () => new Promise(() => parentPort.postMessage("held")));
const worker = new Worker(new URL(import.meta.url)).on("message", () => worker.terminate().then(console.log));
process.stdin.resume();
"#;

/// Stands in for a `hold` that reports a loss, and then waits for a store that does not answer.
const SLOW_TO_EXIT: &str = "#!/bin/sh\nprintf 'x\\t7\\nlost\\n'\ncat >/dev/null\nexit 123\n";

/// A daily line whose ticks are half a day away.
static LINE: LazyLock<String> =
    LazyLock::new(|| format!("0 {} * * *", (leasehold::clock::wall().as_secs() / 3600 + 12) % 24));

/// Copies files of a recipe. Its scheduler calls every second, all within one tick of `LINE`.
fn stage(language: &str, files: &[&str]) -> TestEnv {
    let env = TestEnv::new();
    symlink(LEASEHOLD, env.path("leasehold")).unwrap();
    for file in files {
        let source = read(&format!("recipes/{language}/{file}"));
        let source = source
            .replace("0 3 * * *", &LINE)
            .replace("CronJob(line, false)", r#"CronJob("* * * * * *", true)"#)
            .replace("schedule(line,", r#"schedule("* * * * * *","#);
        fs::write(env.path(file), source).unwrap();
    }
    env
}

fn build_go(env: &TestEnv, files: [&str; 2]) {
    // With the flags of scripts/install-test-tools, the libraries are already in Go's cache.
    let built = Command::new("go")
        .args(["build", "-gcflags=all=-N -l", "-ldflags=-s -w", "-o", "example"])
        .args(files)
        .env("CGO_ENABLED", "0")
        .current_dir(env.dir.path())
        .output()
        .unwrap_or_else(|error| panic!("go cannot be run: {error} (scripts/install-test-tools)"));
    assert!(built.status.success(), "{}", text(&built.stderr));
}

/// The program, with the `leasehold` of the test's directory.
fn command(env: &TestEnv, program: &str) -> Command {
    let mut command = env.script("sh", &format!("PATH=\"$PWD:$PATH\" exec {program}"));
    command.stdin(Stdio::piped());
    command
}

fn line(program: &mut Running) -> String {
    (&mut program.stdout).lines().next().unwrap().unwrap()
}

fn order(program: &mut Running, order: &str) -> String {
    writeln!(program.child.stdin.as_ref().unwrap(), "{order}").unwrap();
    line(program)
}

/// Returns its standard error.
fn end(mut program: Running) -> String {
    drop(program.child.stdin.take());
    program.exits(0)
}

fn lock_lasts_as_long_as_the_work(env: &TestEnv, program: &str) {
    let start = |flags: &str| Running::start(command(env, &format!("{program} {flags}")));

    // Signals to the whole tree, a cancellation and a blocked thread leave the lock with the work.
    let mut working = start("--ttl=10s");
    let holder = &env.show()["holder"];
    assert_eq!(working.first_line, holder["token"].to_string());
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        send(parse_pid(&holder["pid"].to_string()), signal);
        working.signal(signal);
    }
    assert_eq!(line(&mut working), "cancelled");
    env.expect("mkfifo fifo", 0, "");
    assert_eq!(order(&mut working, "block"), "blocked");
    env.await_renewals(2);
    let busy = start("-n");
    assert_eq!(busy.first_line, "Busy: the lock is busy");
    end(busy);
    let refused = start("--ttl=0s");
    assert_eq!(refused.first_line, "no lock: exit status 64");
    end(refused);

    // A cancelled wait leaves the queue.
    let waiting = command(env, program).spawn().unwrap();
    env.await_waiters(1);
    send(waiting.id().cast_signed(), Signal::HUP);
    let cancelled = Running::of(waiting);
    assert_eq!(cancelled.first_line, "context canceled");
    env.await_waiters(0);
    end(cancelled);

    // Contention is no cause for a message, and a panic releases the lock although the program lives on.
    let waiting = command(env, program).spawn().unwrap();
    env.await_waiters(1);
    fs::write(env.path("fifo"), "").unwrap();
    assert_eq!(line(&mut working), "finished");
    end(working);
    let mut next = Running::of(waiting);
    assert_eq!(order(&mut next, "panic"), "panic");
    assert!(env.is_free());
    assert_eq!(end(next), "");
}

fn crash_is_repeated_and_loss_is_reported(env: &TestEnv, program: &str) {
    let start = |flags: &str| Running::start(command(env, &format!("{program} {flags}")));

    let job = "--ttl=1h --once-per=1day --slot=a";
    let crashing = start(job);
    crashing.signal(Signal::KILL);
    crashing.finish();
    assert!(env.is_free());
    let mut failing = start(job);
    assert_eq!(order(&mut failing, "fail"), "fail");
    end(failing);
    assert!(end(start(job)).contains("and failed (exit 1)"));

    // Work that fails because it was stopped has reported its end.
    let mut stopped = start("--ttl=10s --record");
    let stop = env.spawn(["jobs", "stop", "x"]);
    assert_eq!(line(&mut stopped), "cancelled");
    assert_eq!(order(&mut stopped, "fail"), "fail");
    assert_eq!(stop.wait_with_output().unwrap().status.code(), Some(0));
    end(stopped);

    let loses = |mut losing: Running| {
        assert_eq!(line(&mut losing), "cancelled");
        assert_eq!(order(&mut losing, ""), "the lock was lost or not released: exit status 123");
        end(losing);
    };
    let losing = start("--ttl=10s");
    env.break_now(&losing.first_line, "a test");
    loses(losing);

    // The line cancels the work, not the exit.
    fs::remove_file(env.path("leasehold")).unwrap();
    fs::write(env.path("leasehold"), SLOW_TO_EXIT).unwrap();
    fs::set_permissions(env.path("leasehold"), fs::Permissions::from_mode(0o755)).unwrap();
    loses(start(""));
}

/// Whether another replica repeats a job that has panicked, with or without a cancellation before that.
fn panic_is_repeated(env: &TestEnv, program: &str, is_cancelled: bool) -> bool {
    let job = format!("{program} --once-per=1day --slot=panic-{is_cancelled}");
    let mut first = Running::start(command(env, &job));
    if is_cancelled {
        first.signal(Signal::HUP);
        assert_eq!(line(&mut first), "cancelled");
    }
    assert_eq!(order(&mut first, "panic"), "panic");
    end(first);
    let second = Running::start(command(env, &job));
    let has_token = second.first_line.parse::<u64>().is_ok();
    assert_eq!(end(second).contains("and failed (exit 1)"), !has_token);
    has_token
}

fn panic_is_one_failed_run(env: &TestEnv, program: &str) {
    assert!(!panic_is_repeated(env, program, false));
    assert!(panic_is_repeated(env, program, true), "a shutdown must not cost the run");
}

fn one_of_three_replicas_runs_the_job(env: &TestEnv, program: &str) {
    let replicas = [(); 3].map(|()| command(env, program).spawn().unwrap()).map(Running::of);
    let outputs = replicas.map(|replica| (replica.first_line.clone(), replica.terminate()));
    let all = format!("{outputs:?}");
    assert!(outputs.iter().all(|(_, (code, ..))| *code == Some(0)), "{all}");
    assert_eq!(all.matches("sending the report").count(), 1, "{all}");
    assert!(all.matches("the job has already run").count() >= 2, "{all}");
    let jobs = env.run(["jobs"]).stdout;
    assert!(text(&jobs).contains(&format!("{} (UTC)", *LINE)), "{}", text(&jobs));
}

#[test]
#[ignore = "needs go"]
fn go_example_gets_the_lock_its_token_and_its_loss() {
    let env = stage("go", &["lock.go"]);
    fs::write(env.path("main.go"), GO_MAIN).unwrap();
    build_go(&env, ["lock.go", "main.go"]);
    lock_lasts_as_long_as_the_work(&env, "./example");
    panic_is_one_failed_run(&env, "./example");
    crash_is_repeated_and_loss_is_reported(&env, "./example");
}

#[test]
#[ignore = "needs go"]
fn faulty_go_recipe_repeats_a_panic() {
    let env = stage("go", &[]);
    fs::write(env.path("lock.go"), read("python/tests/pasted/faulty/lock.go")).unwrap();
    fs::write(env.path("main.go"), GO_MAIN).unwrap();
    build_go(&env, ["lock.go", "main.go"]);
    assert!(panic_is_repeated(&env, "./example", false));
}

#[test]
#[ignore = "needs node"]
fn node_example_gets_the_lock_its_token_and_its_loss() {
    let env = stage("node", &["lock.mjs"]);
    fs::write(env.path("main.mjs"), NODE_MAIN).unwrap();
    lock_lasts_as_long_as_the_work(&env, "node main.mjs");
    panic_is_one_failed_run(&env, "node main.mjs");
    crash_is_repeated_and_loss_is_reported(&env, "node main.mjs");
}

#[test]
#[ignore = "needs node"]
fn ended_worker_thread_of_node_releases_its_lock() {
    let env = stage("node", &["lock.mjs"]);
    fs::write(env.path("main.mjs"), NODE_WORKER).unwrap();
    let program = Running::start(command(&env, "node main.mjs"));
    eventually("the lock is released", || env.is_free());
    end(program);
}

#[test]
#[ignore = "needs go"]
fn job_under_gocron_runs_on_one_of_three_replicas() {
    let env = stage("go", &["lock.go", "scheduler.go", "go.mod", "go.sum"]);
    build_go(&env, ["lock.go", "scheduler.go"]);
    one_of_three_replicas_runs_the_job(&env, "./example");
}

fn stage_node_cron() -> TestEnv {
    let env = stage("node", &["lock.mjs", "scheduler.mjs"]);
    let modules = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/test-tools/node-recipe/node_modules");
    assert!(fs::exists(modules).unwrap(), "node-cron is missing: run scripts/install-test-tools");
    symlink(modules, env.path("node_modules")).unwrap();
    env
}

#[test]
#[ignore = "needs node"]
fn job_under_node_cron_runs_on_one_of_three_replicas() {
    one_of_three_replicas_runs_the_job(&stage_node_cron(), "node scheduler.mjs");
}

/// Makes a scheduler's job go on with `code` after it has printed its token.
fn prolong_job(env: &TestEnv, file: &str, code: &str) {
    let source = fs::read_to_string(env.path(file)).unwrap();
    fs::write(env.path(file), source.replace("\", token)", &format!("\", token); {code}"))).unwrap();
}

fn stopped_scheduler_leaves_no_holder_and_no_waiter(mut env: TestEnv, program: &str) {
    // Each of these has its own kind of queue. A test for each store would build the program again.
    for site in [Kind::Rented, Kind::Postgres, Kind::Etcd].map(Site::start) {
        env.store = Some(site.url());
        let working = Running::start(command(&env, program));
        eventually("its next call waits", || env.show_lock("report")["waiters"] != 0);
        assert_eq!(working.terminate().0, Some(0));
        assert_unused(&env, "report");
    }
}

#[test]
#[ignore = "needs go, redis, postgres, etcd"]
fn stopped_gocron_leaves_no_holder_and_no_waiter() {
    let env = stage("go", &["lock.go", "scheduler.go", "go.mod", "go.sum"]);
    prolong_job(&env, "scheduler.go", "<-ctx.Done()");
    build_go(&env, ["lock.go", "scheduler.go"]);
    stopped_scheduler_leaves_no_holder_and_no_waiter(env, "./example");
}

#[test]
#[ignore = "needs node, redis, postgres, etcd"]
fn stopped_node_cron_leaves_no_holder_and_no_waiter() {
    let env = stage_node_cron();
    prolong_job(
        &env,
        "scheduler.mjs",
        "if (!signal.aborted) await new Promise((end) => signal.onabort = end)",
    );
    stopped_scheduler_leaves_no_holder_and_no_waiter(env, "node scheduler.mjs");
}

#[test]
fn manual_shows_excerpts_of_the_tested_files() {
    let guide = read("docs/guides/other-languages.md");
    for (fence, file) in [("```go\n", "recipes/go/scheduler.go"), ("```js\n", "recipes/node/scheduler.mjs")] {
        let excerpt = guide.split_once(fence).unwrap().1.split_once("```").unwrap().0;
        assert!(excerpt.contains("withLock(") && read(file).contains(excerpt), "{file} lacks:\n{excerpt}");
    }
}
