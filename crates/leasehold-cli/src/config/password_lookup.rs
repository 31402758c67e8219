//! Gives a `leasehold` in a job of cron the password that its URL lacks, if it can read the configuration file itself.

use std::path::{Path, PathBuf};

use super::file;
use super::password::{CRON_CONFIG, without_passwords};
use super::settings::{Configured, Origin, STORE};

/// The variables that supply a missing password, by a word in the URL's scheme.
const PASSWORD_VARIABLES: [(&str, &str); 6] = [
    ("", "LEASEHOLD_REDIS_PASSWORD"),
    ("", "LEASEHOLD_SENTINEL_PASSWORD"),
    ("etcd", "LEASEHOLD_ETCD_PASSWORD"),
    ("consul", "LEASEHOLD_CONSUL_TOKEN"),
    ("postgres", "LEASEHOLD_POSTGRES_PASSWORD"),
    ("postgres", "PGPASSWORD"),
];

/// Finds a file whose store is `url` with a password. Returns that store, and the file's path.
pub(super) fn find(url: &str, configured: &[Configured]) -> Option<(String, PathBuf)> {
    let of_runner = std::env::var_os(CRON_CONFIG).and_then(|path| file::read(Path::new(&path), true).ok());
    // Whoever sets such a variable has left the password out on purpose.
    let has_own =
        PASSWORD_VARIABLES.iter().any(|(word, name)| url.contains(word) && std::env::var_os(name).is_some());
    let own_files = if has_own { &[] } else { configured };
    for found in of_runner.iter().flatten().chain(own_files) {
        if let (Origin::File(path, _), [whole]) = (&found.origin, &found.values[..])
            && found.setting.key == STORE.key
            && whole != url
            && without_passwords(whole) == url
        {
            return Some((whole.clone(), path.clone()));
        }
    }
    None
}
