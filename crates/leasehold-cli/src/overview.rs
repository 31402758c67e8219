//! The layout of `leasehold --help`, which lists the subcommands in groups.

use std::fmt::Write as _;

use clap::Command;

/// The headings, and their subcommands in order.
const GROUPS: &[(&str, &[&str])] = &[
    ("Locking", &["run", "hold", "acquire", "renew", "release", "ask", "break"]),
    ("Inspecting", &["ls", "show", "wait", "check", "watch", "top", "dashboard"]),
    ("Jobs", &["cron", "jobs", "once"]),
    ("Set-up", &["doctor", "config", "schema", "completions", "man"]),
];

/// Replaces the single list that clap prints.
pub(crate) fn arrange(command: Command) -> Command {
    let (heading, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        let _ = writeln!(template, "\n{heading}{title}:{heading:#}");
        let subcommands = names.iter().filter_map(|name| command.find_subcommand(name));
        for subcommand in subcommands.filter(|subcommand| !subcommand.is_hide_set()) {
            let (name, about) = (subcommand.get_name(), subcommand.get_about().cloned().unwrap_or_default());
            let _ = writeln!(template, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    template += "\n`leasehold help COMMAND` explains each, with examples.\n";
    let _ = write!(template, "\n{heading}Options:{heading:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}
