//! Finds PostgreSQL's programs, runs them as an ordinary user, and creates data directories.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::geteuid;
use tempfile::TempDir;

use crate::network;
use crate::process::{self, run};

/// The user `nobody`. Tests may run as root, which PostgreSQL refuses to do.
const ORDINARY_USER: &str = "65534";

/// Which installation of PostgreSQL to run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// The system's, which is 15 on Debian 12, or the one in the directory `LEASEHOLD_TEST_POSTGRES_HOME`.
    #[default]
    System,
    /// Version 18, which `scripts/install-test-tools` fetches.
    Newest,
}

impl Version {
    /// The directory of the programs. They are copied into `folder` if the ordinary user cannot reach them.
    #[track_caller]
    pub(super) fn bin_dir(self, folder: &Path) -> PathBuf {
        let home = match (self, std::env::var_os("LEASEHOLD_TEST_POSTGRES_HOME")) {
            (Self::System, Some(home)) => home.into(),
            (Self::System, None) => {
                let path = std::env::var_os("PATH").unwrap_or_default();
                return find_bin_dir(Path::new("/usr/lib/postgresql"), &path);
            }
            (Self::Newest, _) => process::tool("postgres-18"),
        };
        reachable(&home, folder).join("bin")
    }
}

/// The path of an installation, or of a copy in `folder` if it is in a private directory of root.
#[track_caller]
fn reachable(home: &Path, folder: &Path) -> PathBuf {
    let tool = home.canonicalize().expect("the installation exists");
    let is_public = |path: &Path| path.metadata().is_ok_and(|it| it.permissions().mode() & 1 == 1);
    if !is_real_root() || tool.ancestors().all(is_public) {
        return tool;
    }
    copy(&tool, &folder.join("installation"));
    folder.join("installation")
}

/// The root of a test's network is its only user, and can merely pose as another.
fn is_real_root() -> bool {
    geteuid().is_root() && !network::is_inside()
}

fn tools() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/test-tools")
}

/// Finds PostgreSQL's binaries on `path`, or in Debian's per-version directories under `versions`.
#[track_caller]
fn find_bin_dir(versions: &Path, path: &OsStr) -> PathBuf {
    let entries = fs::read_dir(versions).into_iter().flatten().flatten();
    let mut folders: Vec<_> = entries.map(|entry| entry.path().join("bin")).collect();
    folders.sort_unstable();
    folders.extend(std::env::split_paths(path));
    // The PATH may have links to only some of the programs.
    let is_complete =
        |folder: &PathBuf| ["initdb", "pg_basebackup"].iter().all(|it| folder.join(it).exists());
    let resolve = |folder: &PathBuf| Some(folder.join("initdb").canonicalize().ok()?.parent()?.to_owned());
    let found = folders.iter().rev().filter_map(resolve).find(is_complete);
    found.unwrap_or_else(|| panic!("PostgreSQL is not installed: apt-get install -y postgresql"))
}

/// Adds the arguments that make `setpriv` run `program` as an ordinary user.
pub(super) fn as_ordinary_user<'a>(setpriv: &'a mut Command, program: &Path) -> &'a mut Command {
    if network::is_inside() {
        setpriv.args(["unshare", "--map-user", ORDINARY_USER, "--map-group", ORDINARY_USER, "setpriv"]);
    } else if is_real_root() {
        setpriv.args(["--reuid", ORDINARY_USER, "--regid", ORDINARY_USER, "--clear-groups"]);
    }
    // Changing the user clears the parent-death signal, so set it again.
    setpriv.args(["--pdeathsig", "KILL", "--"]).arg(program)
}

/// Like [`as_ordinary_user`] for a test tool. Its wrapper runs with relative paths, because the repository may
/// be in a private directory of root, which the ordinary user cannot traverse.
pub(super) fn tool_as_ordinary_user<'a>(setpriv: &'a mut Command, name: &str) -> &'a mut Command {
    let program = process::tool(name);
    if !program.starts_with(tools()) {
        return as_ordinary_user(setpriv, &program);
    }
    let script = fs::read_to_string(program).expect("the wrapper is a script");
    let tools = script.split('"').nth(1).and_then(|loader| Some(loader.rsplit_once("/.")?.0));
    let tools = tools.expect("the wrapper was written by scripts/fetch-server");
    as_ordinary_user(setpriv, Path::new("/bin/sh"))
        .args(["-c", &script.replace(tools, "."), name])
        .current_dir(tools)
}

pub(super) fn give_to_ordinary_user(folder: &Path) {
    if is_real_root() {
        run(Command::new("chown").args(["-R", ORDINARY_USER]).arg(folder));
    }
}

/// Creates `data` in `folder`. The result of `initdb` is cached per version, because a copy is much cheaper.
pub(super) fn create_data_dir(bin: &Path, folder: &Path) {
    let version = run(Command::new(bin.join("initdb")).arg("--version"));
    let (cache, data) = (tools().join("initdb"), folder.join("data"));
    let cached = cache.join(version.trim().replace(|it: char| !it.is_ascii_alphanumeric(), "-"));
    if cached.exists() {
        return copy(&cached, &data);
    }
    give_to_ordinary_user(folder);
    run(as_ordinary_user(&mut Command::new("setpriv"), &bin.join("initdb"))
        .args(["--auth=trust", "--username=tester", "--encoding=UTF8", "--no-locale", "--no-sync"])
        .args(["--wal-segsize=1", "data"])
        .current_dir(folder));
    let staging = fs::create_dir_all(&cache).and_then(|()| TempDir::new_in(&cache));
    let staging = staging.expect("the target directory is writable");
    copy(&data, &staging.path().join("data"));
    // Fails if another test was faster.
    let _ = fs::rename(staging.path().join("data"), cached);
}

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-RP").args([from, to]));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "apt-get install -y postgresql")]
    fn missing_server_has_an_install_hint() {
        let _ = find_bin_dir(Path::new("/no/such/folder"), OsStr::new("/nor/this"));
    }
}
