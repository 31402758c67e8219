//! Decides whether a command may use a store that other hosts cannot see.

use crate::cli::{Cli, Command, LocalStore};
use crate::config::sources::Sources;
use crate::habits;
use crate::lock::enclosing::Enclosing;
use crate::output::text::escaped;

/// Why `--local-store deny` rejects the store, if it does.
pub(crate) fn denial(cli: &Cli) -> Option<String> {
    if cli.local_store == LocalStore::Allow {
        return None;
    }
    let Some(store) = &cli.store else {
        return Some(
            "no store is set, and --local-store deny forbids the local file: set LEASEHOLD_STORE or --store"
                .into(),
        );
    };
    let connector = leasehold::Connector::new(store);
    let location = connector.location().ok()?;
    connector.is_embedded().ok()?.then(|| {
        format!("--local-store deny forbids {}: other hosts do not see its locks", escaped(&location))
    })
}

/// Why the command needs a store to be chosen, if none is: it is meant to exclude hosts or users that cannot see the
/// default one.
pub(crate) fn refusal(cli: &Cli) -> Option<String> {
    if cli.store.is_some() || !cli.command.uses_store() {
        return None;
    }
    if let Some(path) = named_file(cli) {
        return Some(format!(
            "{path} sets no store: add store = \"URL\" for a server that all hosts share, or store = \"sqlite:\" if \
             this is the only machine"
        ));
    }
    // Using the outer run's store instead would move a lock that other commands still take in the default one.
    if Enclosing::is_store_chosen() {
        return Some(
            "no store is set, and this command does not inherit the store of the run that started it: export \
             LEASEHOLD_STORE for both, or pass --store sqlite: here to use this user's local file"
                .into(),
        );
    }
    let (lock, once, is_campaign) = match &cli.command {
        Command::Cron(_) => return Some(for_replicas("every host would run every job")),
        Command::Jobs(args) => {
            let consequence = "other hosts would not see this schedule";
            if args.declared()?.has_cron() {
                return Some(for_replicas(consequence));
            }
            return in_pod_or_ci(consequence);
        }
        Command::Run(args) => (&args.lock, &args.once, args.campaign),
        Command::Hold(args) => (&args.lock, &args.once, false),
        Command::Acquire(args) => {
            return in_pod_or_ci("every host would get its own lock")
                .or_else(|| habits::shared_lock_file(&args.lock));
        }
        _ => return None,
    };
    if once.has_cron() {
        Some(for_replicas("every host would run this --cron job"))
    } else if is_campaign {
        Some(for_replicas("every host would win its own --campaign"))
    } else if std::process::id() == 1 {
        Some(for_replicas("every container would get its own lock"))
    } else if once.once_per.is_some()
        && let Some(why) = in_pod_or_ci("every host would run this --once-per job")
    {
        Some(why)
    } else {
        habits::shared_lock_file(lock)
    }
}

/// The refusal in a Kubernetes pod or a CI job, where the next command probably has another home directory.
fn in_pod_or_ci(consequence: &str) -> Option<String> {
    let is_set = |name: &&str| {
        let value = std::env::var_os(name).unwrap_or_default();
        !(value.is_empty() || value == "0" || value.eq_ignore_ascii_case("false"))
    };
    let variable = ["KUBERNETES_SERVICE_HOST", "CI"].into_iter().find(is_set)?;
    Some(format!("{} (a store is required because {variable} is set)", for_replicas(consequence)))
}

/// The configuration file, if the user has named one. `/dev/null` turns the configuration off on purpose.
fn named_file(cli: &Cli) -> Option<String> {
    let sources = Sources::for_flag(cli.config.as_deref()).ok().filter(|sources| sources.named)?;
    let path = sources.files.first().filter(|path| path.is_file())?;
    Some(escaped(&path.to_string_lossy()))
}

fn for_replicas(consequence: &str) -> String {
    format!(
        "no store is set, so {consequence}: set LEASEHOLD_STORE to a server that they share, such as \
         redis://HOST:6379, or set LEASEHOLD_STORE=sqlite: if this is the only machine"
    )
}
