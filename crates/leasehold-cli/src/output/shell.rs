//! Names and other words in the commands that we suggest.

use leasehold::store::{Escaped, Name};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

/// The name as the last argument of a command.
pub(crate) fn argument(name: &Name) -> String {
    let word = quoted(name.as_bytes());
    if name.as_bytes().starts_with(b"-") { format!("-- {word}") } else { word }
}

/// The word as a shell needs it, and safe to print.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let shown = Escaped(bytes).to_string();
    if !bytes.is_empty() && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(byte)) {
        shown
    } else if shown.as_bytes() == bytes {
        format!("'{}'", shown.replace('\'', r"'\''"))
    } else {
        // A shell that lacks this form would end the word at `\'`.
        format!("$'{}'", percent_encode(bytes, NON_ALPHANUMERIC).to_string().replace('%', r"\x"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs bash"]
    fn shell_reads_any_name_back_from_its_argument() {
        let pieces: Vec<_> =
            b"a,-, ,',\",\\,$x,*,~,!,\n,\x1b,\xff,\xc3\xa9,%41,#,{a,F".split(|&it| it == b',').collect();
        let (mut random, mut script, mut expected) = (fastrand::Rng::with_seed(1), String::new(), Vec::new());
        for _ in 0..500 {
            let name: Vec<u8> =
                (0..random.usize(1..6)).flat_map(|_| pieces[random.usize(..pieces.len())]).copied().collect();
            script.extend([r"printf '%s\0' ", &argument(&Name::new(&name).unwrap()), "\n"]);
            expected.extend([if name[0] == b'-' { &b"--\0"[..] } else { b"" }, &name, b"\0"].concat());
        }
        assert_eq!(
            std::process::Command::new("bash").args(["-c", &script]).output().unwrap().stdout,
            expected
        );
    }
}
