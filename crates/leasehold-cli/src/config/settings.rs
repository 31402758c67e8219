//! The table of settings.

use std::fmt;
use std::path::PathBuf;

use crate::output::text::escaped;

/// A flag whose default can be configured.
#[derive(Debug)]
pub(crate) struct Setting {
    /// The key in a file. The names of the flag and the environment variable derive from it.
    pub(crate) key: &'static str,
    pub(crate) kind: ValueKind,
    /// A sample line for error messages.
    pub(crate) example: &'static str,
    /// The default as `config show` prints it; empty if there is none.
    pub(crate) built_in: &'static str,
}

impl Setting {
    pub(crate) fn flag(&self) -> String {
        format!("--{}", self.key.trim_start_matches("run."))
    }

    /// The argument's id in clap.
    pub(crate) fn id(&self) -> String {
        self.key.trim_start_matches("run.").replace('-', "_")
    }

    pub(crate) fn variable(&self) -> String {
        format!("LEASEHOLD_{}", self.id().to_uppercase())
    }

    /// Whether it applies to every subcommand.
    pub(crate) fn is_global(&self) -> bool {
        !self.key.starts_with("run.")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueKind {
    Text,
    Number,
    Boolean,
    /// Any number of key-value pairs.
    Pairs,
}

/// The only setting that may contain a password.
pub(crate) const STORE: &Setting = &SETTINGS[0];
pub(crate) const BUSY_CODE: &str = "run.conflict-exit-code";
pub(crate) const SETTINGS: &[Setting] = &[
    Setting {
        key: "store",
        kind: ValueKind::Text,
        example: "store = \"redis://db:6379\"",
        built_in: "sqlite:",
    },
    Setting { key: "run.ttl", kind: ValueKind::Text, example: "ttl = \"30s\"", built_in: "30s" },
    Setting { key: "run.wait", kind: ValueKind::Text, example: "wait = \"10s\"", built_in: "forever" },
    Setting {
        key: "run.kill-after",
        kind: ValueKind::Text,
        example: "kill-after = \"5s\"",
        built_in: "5s, or a sixth of the TTL if that is shorter",
    },
    Setting {
        key: "run.hold-at-least",
        kind: ValueKind::Text,
        example: "hold-at-least = \"1s\"",
        built_in: "0s",
    },
    Setting { key: "run.on-lost", kind: ValueKind::Text, example: "on-lost = \"term\"", built_in: "term" },
    Setting { key: "run.label", kind: ValueKind::Text, example: "label = \"nightly jobs\"", built_in: "" },
    Setting {
        key: "run.meta",
        kind: ValueKind::Pairs,
        example: "meta = { team = \"billing\" }",
        built_in: "",
    },
    Setting {
        key: "run.metrics-listen",
        kind: ValueKind::Text,
        example: "metrics-listen = \"9464\"",
        built_in: "",
    },
    Setting {
        key: "run.metrics-file",
        kind: ValueKind::Text,
        example: "metrics-file = \"/var/lib/node_exporter/jobs.prom\"",
        built_in: "",
    },
    Setting { key: BUSY_CODE, kind: ValueKind::Number, example: "conflict-exit-code = 124", built_in: "124" },
    Setting {
        key: "run.kill-leftovers",
        kind: ValueKind::Boolean,
        example: "kill-leftovers = true",
        built_in: "false",
    },
    Setting {
        key: "local-store",
        kind: ValueKind::Text,
        example: "local-store = \"deny\"",
        built_in: "allow",
    },
];

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    CommandLine,
    Variable(String),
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
    /// The configuration files, including default ones that do not exist.
    pub(crate) files: Vec<PathBuf>,
    /// All that they set, even where that is overridden.
    pub(super) in_files: Vec<Configured>,
    /// The file that has supplied the store's URL, or its password.
    pub(crate) store_file: Option<PathBuf>,
}

impl Settings {
    pub(crate) fn get(&self, setting: &Setting) -> Option<&Configured> {
        self.found.iter().find(|found| found.setting.key == setting.key)
    }

    /// Appends to a usage error the origin of each configured flag that it mentions.
    pub(crate) fn explain(&self, problem: &str) -> String {
        let named = self.found.iter().filter(|found| problem.contains(&found.setting.flag()));
        named.fold(problem.to_owned(), |text, found| {
            format!("{text}; {} is set by {}", found.setting.flag(), found.origin)
        })
    }
}
