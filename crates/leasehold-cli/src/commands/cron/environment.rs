//! What a job is told about the runner's store.

use std::path::Path;

use leasehold::Connector;

use crate::config::password::{CRON_CONFIG, without_passwords};
use crate::exit::Failure;

/// The variables that lead a job to the same store, whatever its folder and `HOME` are. `file` is the configuration file
/// that `url` is from, if any.
///
/// `LEASEHOLD_STORE` is always set, because a job without it would silently lock a local file.
pub(super) fn for_store(url: &str, file: Option<&Path>) -> Result<Vec<(String, String)>, Failure> {
    let store = |url: &str| ("LEASEHOLD_STORE".to_owned(), url.to_owned());
    let location = Connector::new(url).location()?;
    if location.starts_with("sqlite:") {
        return Ok(vec![store(&location)]);
    }
    // The job may switch to a user who is not allowed to read that file.
    let public = without_passwords(url);
    Ok(match file {
        Some(file) if public != url => {
            vec![store(&public), (CRON_CONFIG.into(), std::path::absolute(file)?.to_string_lossy().into())]
        }
        _ => vec![store(url)],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_gets_a_password_unless_that_is_from_a_file_and_the_absolute_path_of_a_database() {
        let values = |url, file: Option<&str>| -> Vec<String> {
            for_store(url, file.map(Path::new)).unwrap().into_iter().map(|(_, value)| value).collect()
        };
        let absolute = |path| std::path::absolute(path).unwrap().display().to_string();
        assert_eq!(values("redis://:secret@db?grace=9s", None), ["redis://:secret@db?grace=9s"]);
        assert_eq!(values("redis://:secret@db?grace=9s", Some("c")), ["redis://db?grace=9s", &absolute("c")]);
        assert_eq!(values("sqlite:locks.db", None), [format!("sqlite:{}", absolute("locks.db"))]);
    }
}
