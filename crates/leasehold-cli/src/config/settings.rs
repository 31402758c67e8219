//! The table of settings.

use std::fmt;
use std::path::PathBuf;

use crate::output::text::escaped;

/// One thing that can be set.
#[derive(Debug)]
pub(crate) struct Setting {
    /// Its place in a file.
    pub(crate) key: &'static str,
    /// The variable of the environment.
    pub(crate) variable: &'static str,
    /// The option of the command line.
    pub(crate) flag: &'static str,
    /// What the parser of the command line calls it.
    pub(crate) id: &'static str,
    pub(crate) kind: ValueKind,
    /// How it is written in a file.
    pub(crate) example: &'static str,
    /// What holds where nobody sets it; empty: nothing.
    pub(crate) built_in: &'static str,
}

impl Setting {
    /// Whether it applies to every subcommand.
    pub(crate) fn is_global(&self) -> bool {
        !self.key.starts_with("run.")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueKind {
    Text,
    Number,
    /// Any number of key-value pairs.
    Pairs,
}

/// The only setting that may contain a password.
pub(crate) const STORE: &Setting = &SETTINGS[0];

pub(crate) const BUSY_CODE: &str = "run.conflict-exit-code";

pub(crate) const SETTINGS: &[Setting] = &[
    Setting {
        key: "store",
        variable: "LEASEHOLD_STORE",
        flag: "--store",
        id: "store",
        kind: ValueKind::Text,
        example: "store = \"redis://db:6379\"",
        built_in: "sqlite:",
    },
    Setting {
        key: "run.ttl",
        variable: "LEASEHOLD_TTL",
        flag: "--ttl",
        id: "ttl",
        kind: ValueKind::Text,
        example: "ttl = \"30s\"",
        built_in: "30s",
    },
    Setting {
        key: "run.wait",
        variable: "LEASEHOLD_WAIT",
        flag: "--wait",
        id: "wait",
        kind: ValueKind::Text,
        example: "wait = \"10s\"",
        built_in: "forever",
    },
    Setting {
        key: "run.kill-after",
        variable: "LEASEHOLD_KILL_AFTER",
        flag: "--kill-after",
        id: "kill_after",
        kind: ValueKind::Text,
        example: "kill-after = \"5s\"",
        built_in: "5s, or a sixth of the TTL if that is shorter",
    },
    Setting {
        key: "run.hold-at-least",
        variable: "LEASEHOLD_HOLD_AT_LEAST",
        flag: "--hold-at-least",
        id: "hold_at_least",
        kind: ValueKind::Text,
        example: "hold-at-least = \"1s\"",
        built_in: "0s",
    },
    Setting {
        key: "run.on-lost",
        variable: "LEASEHOLD_ON_LOST",
        flag: "--on-lost",
        id: "on_lost",
        kind: ValueKind::Text,
        example: "on-lost = \"term\"",
        built_in: "term",
    },
    Setting {
        key: "run.label",
        variable: "LEASEHOLD_LABEL",
        flag: "--label",
        id: "label",
        kind: ValueKind::Text,
        example: "label = \"nightly jobs\"",
        built_in: "",
    },
    Setting {
        key: "run.meta",
        variable: "LEASEHOLD_META",
        flag: "--meta",
        id: "metadata",
        kind: ValueKind::Pairs,
        example: "meta = { team = \"billing\" }",
        built_in: "",
    },
    Setting {
        key: "run.metrics-listen",
        variable: "LEASEHOLD_METRICS_LISTEN",
        flag: "--metrics-listen",
        id: "metrics_listen",
        kind: ValueKind::Text,
        example: "metrics-listen = \"9464\"",
        built_in: "",
    },
    Setting {
        key: "run.metrics-file",
        variable: "LEASEHOLD_METRICS_FILE",
        flag: "--metrics-file",
        id: "metrics_file",
        kind: ValueKind::Text,
        example: "metrics-file = \"/var/lib/node_exporter/jobs.prom\"",
        built_in: "",
    },
    Setting {
        key: BUSY_CODE,
        variable: "LEASEHOLD_CONFLICT_EXIT_CODE",
        flag: "--conflict-exit-code",
        id: "conflict_exit_code",
        kind: ValueKind::Number,
        example: "conflict-exit-code = 124",
        built_in: "124",
    },
    Setting {
        key: "local-store",
        variable: "LEASEHOLD_LOCAL_STORE",
        flag: "--local-store",
        id: "local_store",
        kind: ValueKind::Text,
        example: "local-store = \"deny\"",
        built_in: "allow",
    },
];

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    CommandLine,
    Variable(&'static str),
    /// A path and a line number.
    File(PathBuf, usize),
    BuiltIn,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CommandLine => f.write_str("command line"),
            Self::Variable(name) => f.write_str(name),
            Self::File(path, line) => write!(f, "{}:{line}", escaped(&path.to_string_lossy())),
            Self::BuiltIn => f.write_str("default"),
        }
    }
}

/// The value given for a setting.
#[derive(Clone, Debug)]
pub(crate) struct Configured {
    pub(crate) setting: &'static Setting,
    /// In command-line syntax. Only repeatable flags have more than one.
    pub(crate) values: Vec<String>,
    pub(crate) origin: Origin,
}

/// The configured values that no flag overrides, at most one per setting.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) found: Vec<Configured>,
    /// The global settings given on the command line.
    pub(crate) flags: Vec<Configured>,
}

impl Settings {
    pub(crate) fn get(&self, setting: &Setting) -> Option<&Configured> {
        self.found.iter().find(|found| found.setting.key == setting.key)
    }

    /// Appends to a usage error the origin of each configured flag that it mentions.
    pub(crate) fn explain(&self, problem: &str) -> String {
        let named = self.found.iter().filter(|found| problem.contains(found.setting.flag));
        named.fold(problem.to_owned(), |text, found| {
            format!("{text}; {} is set by {}", found.setting.flag, found.origin)
        })
    }
}
