//! Reads process information from `/proc`.

use std::fs;
use std::sync::LazyLock;

use rustix::process::getpid;

pub(super) fn own_pid() -> i32 {
    getpid().as_raw_nonzero().get()
}

/// Whether `/proc` belongs to an enclosing pid namespace, as after `unshare --pid` without a new mount. Its pids then
/// mean other processes than ours do, so this module reports no parents, children or groups.
pub(super) fn is_foreign() -> bool {
    static IS_FOREIGN: LazyLock<bool> = LazyLock::new(|| {
        let status = fs::read("/proc/self/status").unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
        // `NSpid` has our pid in each namespace, from that of `/proc` inwards. Some kernels lack it.
        field("NSpid:").or_else(|| field("Pid:")).is_some_and(|pids| pids.trim().parse() != Ok(own_pid()))
    });
    *IS_FOREIGN
}

pub(super) struct Stat {
    pub(super) parent: i32,
    pub(super) group: i32,
    pub(super) session: i32,
    /// The foreground process group of its terminal, or -1.
    pub(super) foreground: i32,
}

pub(super) fn stat(pid: i32) -> Option<Stat> {
    if is_foreign() {
        return None;
    }
    let text = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = fields(&text)?.skip(1).map(str::parse::<i32>);
    let mut next = || fields.next()?.ok();
    Some(Stat {
        parent: next()?,
        group: next()?,
        session: next()?,
        foreground: next().and_then(|_terminal| next())?,
    })
}

/// The name of a process, safe to print.
pub(super) fn name(pid: i32) -> String {
    let text = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    leasehold::store::Escaped(text.trim_ascii_end()).to_string()
}

/// The parent of a process, if visible.
pub(super) fn parent(pid: i32) -> Option<i32> {
    stat(pid).map(|stat| stat.parent).filter(|&parent| parent != 0)
}

/// The start time in ticks since boot; `None` once the process has exited, even as a zombie.
pub(super) fn start_time(pid: i32) -> Option<u64> {
    let text = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = fields(&text)?;
    let state = fields.next()?;
    // Field 22.
    let start_time = fields.nth(18)?.parse().ok()?;
    (!matches!(state, "Z" | "X")).then_some(start_time)
}

/// Whether the process is known to be a zombie without other threads. The first thread can exit before the others.
pub(super) fn is_dead(pid: i32) -> bool {
    let text = fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    // Field 20 is the number of threads.
    fields(&text).is_some_and(|mut fields| fields.next() == Some("Z") && fields.nth(16) == Some("1"))
}

/// The fields of `/proc/PID/stat` from the third on. The second is the program name in parentheses, which may
/// contain any byte.
fn fields(stat: &[u8]) -> Option<std::str::SplitAsciiWhitespace<'_>> {
    let name_end = stat.iter().rposition(|&byte| byte == b')')?;
    Some(std::str::from_utf8(&stat[name_end + 1..]).ok()?.split_ascii_whitespace())
}

pub(super) fn children_of(pid: i32) -> Vec<i32> {
    let mut children = Vec::new();
    if is_foreign() {
        return children;
    }
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return children };
    for thread in threads.flatten() {
        match fs::read_to_string(thread.path().join("children")) {
            Ok(list) => {
                children.extend(list.split_ascii_whitespace().filter_map(|pid| pid.parse::<i32>().ok()));
            }
            // Either the thread is gone, or the kernel was built without these lists.
            Err(_) if thread.path().exists() => return children_by_scan(pid),
            Err(_) => {}
        }
    }
    children
}

fn children_by_scan(parent: i32) -> Vec<i32> {
    processes().filter(|&pid| stat(pid).is_some_and(|stat| stat.parent == parent)).collect()
}

pub(super) fn processes() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ways_of_finding_children_agree() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        assert!(children_of(own_pid()).contains(&pid));
        assert!(children_by_scan(own_pid()).contains(&pid));
        assert!(start_time(pid) > Some(0) && start_time(pid) >= start_time(own_pid()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(start_time(pid), None);
        assert!(!children_by_scan(own_pid()).contains(&pid));
    }
}
