//! Finds and executes programs.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{Access, access};

use crate::child::command::{exec_error, not_found};
use crate::output::log;

/// Converts bytes to an argument or environment value.
pub(crate) fn os_string(bytes: &[u8]) -> OsString {
    OsStr::from_bytes(bytes).into()
}

/// The program and arguments that run a shell script.
pub(crate) fn shell(script: impl AsRef<OsStr>) -> Vec<OsString> {
    vec!["/bin/sh".into(), "-c".into(), script.as_ref().into()]
}

/// The command for a program and its arguments.
pub(crate) fn command_for(words: &[OsString]) -> Command {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    command
}

/// Checks that `execvp` would find and execute the program. The error is an exit code and a message.
pub(crate) fn find(program: &OsStr) -> Result<(), (u8, String)> {
    let candidates: Vec<PathBuf> = if program.as_encoded_bytes().contains(&b'/') {
        vec![program.into()]
    } else {
        let path = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
        std::env::split_paths(&path).map(|directory| directory.join(program)).collect()
    };
    let mut denial = None;
    for candidate in candidates.iter().filter(|_| !program.is_empty()) {
        match executable(candidate) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => denial = Some(error),
            Err(_) => {}
        }
    }
    Err(match denial {
        Some(error) => exec_error(program, &error),
        None => not_found(program, |path| executable(path).is_ok()),
    })
}

/// Replaces this process with the command. On failure, prints the reason and returns an exit code.
pub(crate) fn exec(command: &mut Command) -> u8 {
    let error = command.exec();
    let program = command.get_program();
    let (code, mut why) = exec_error(program, &error);
    if error.kind() == io::ErrorKind::NotFound && find(program).is_ok() {
        why = format!(
            "{}: the file exists, but its interpreter was not found; if it is a script, check its #! line, and that \
             its lines end in LF instead of CRLF",
            leasehold::store::Escaped(program.as_encoded_bytes())
        );
    }
    log(&why);
    code
}

fn executable(path: &Path) -> io::Result<()> {
    if std::fs::metadata(path)?.is_dir() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(access(path, Access::EXEC_OK)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_lookup_matches_execvp() {
        assert_eq!(find("sh".as_ref()), Ok(()));
        assert_eq!(find("/bin/sh".as_ref()), Ok(()));
        for (program, code) in [
            ("no-such-program-here", 127),
            ("/no/such/file", 127),
            ("/", 126),
            ("/etc/passwd", 126),
            ("", 127),
        ] {
            assert_eq!(find(program.as_ref()).map_err(|(code, _)| code), Err(code), "{program}");
        }
    }
}
