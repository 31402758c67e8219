//! The flags of `leasehold config`.

use clap::{Args, Subcommand};

#[derive(Args, Debug)]
#[command(after_help = CONFIG_HELP)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    pub(crate) command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Shows every setting, its value, and where it comes from
    #[command(after_help = "Examples:\n  leasehold config show\n  leasehold config show --json | jq .value")]
    Show(ConfigOutput),
    /// Lists the configuration files in order of precedence
    #[command(after_help = "Example:\n  leasehold config path")]
    Path(ConfigOutput),
}

#[derive(Args, Debug)]
pub(crate) struct ConfigOutput {
    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

const CONFIG_HELP: &str = "\
Each setting comes from the command line, the environment, the user's file or the system's, in this order:

  store = \"redis://db:6379\"         LEASEHOLD_STORE
  local-store = \"deny\"              LEASEHOLD_LOCAL_STORE
  [run]                             (for run, hold, acquire)
  ttl = \"30s\"                       LEASEHOLD_TTL
  wait = \"10s\"                      LEASEHOLD_WAIT
  kill-after = \"5s\"                 LEASEHOLD_KILL_AFTER
  hold-at-least = \"1s\"              LEASEHOLD_HOLD_AT_LEAST
  on-lost = \"term\"                  LEASEHOLD_ON_LOST
  label = \"nightly jobs\"            LEASEHOLD_LABEL
  meta = { team = \"billing\" }       LEASEHOLD_META (KEY=VALUE, one per line)
  metrics-listen = \"9464\"           LEASEHOLD_METRICS_LISTEN (not acquire)
  metrics-file = \"jobs.prom\"        LEASEHOLD_METRICS_FILE (not acquire)
  conflict-exit-code = 124          LEASEHOLD_CONFLICT_EXIT_CODE

The files are $XDG_CONFIG_HOME/leasehold/config.toml (else ~/.config/leasehold/config.toml) and
/etc/leasehold/config.toml. A file named by --config or LEASEHOLD_CONFIG replaces both.";
