//! Holders and waiters are shown with their programs.

use leasehold_chaos::on_every_store;

use crate::common::{TestEnv, eventually, parse_json, text, with_env};
use crate::dashboard::Dashboard;

on_every_store!(library_names_its_program; via with_env; gate sqlite redis postgres);

fn library_names_its_program(env: &TestEnv) {
    let path = std::env::current_exe().unwrap();
    let own = path.file_name().unwrap().to_str().unwrap();
    let locks = leasehold::blocking::connect(&env.url()).unwrap();
    let guard = locks.mutex("x").lock().unwrap();
    let shown = env.show();
    assert_eq!(
        (&shown["holder"]["command"], &shown["holder"]["meta"]),
        (&own.into(), &serde_json::json!({}))
    );
    let output = |words: &[&str]| text(&env.exits(0, words).stdout).to_owned();
    assert!(output(&["show", "x"]).contains(&format!("command     {own}\n")));
    eventually("it is listed", || output(&["ls", "-l"]).contains(own));
    Dashboard::start(env).awaits("/", &[own]);
    std::thread::scope(|scope| {
        let other = leasehold::blocking::connect(&env.url()).unwrap();
        scope.spawn(move || other.mutex("x").label("next").lock().unwrap().unlock().unwrap());
        // A store without a queue lists no waiter.
        if locks.guarantees().fifo {
            eventually("the waiter is listed", || env.show()["queue"][0]["command"] == own);
            assert_eq!(output(&["show", "x"]).matches(own).count(), 2);
        }
        guard.unlock().unwrap();
    });
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn hold_for_another_language_names_its_parent() {
    let env = TestEnv::new();
    let mut holder = env.launch_with_stdin(["hold", "--stdin", "x"]);
    let shown = parse_json(&env.exits(0, ["show", "--json", "x"]).stdout);
    let path = std::env::current_exe().unwrap();
    assert_eq!(shown["holder"]["command"], path.file_name().unwrap().to_str().unwrap());
    drop(holder.child.stdin.take());
    holder.finish();
}
