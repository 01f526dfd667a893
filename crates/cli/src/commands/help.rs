//! The first screen of the help, which groups the commands by audience.

use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;

const GROUPS: [(&str, &[&str]); 5] = [
    ("For newcomers", &["demo", "dev"]),
    ("For jobs and services", &["lock", "once", "elect", "observe"]),
    ("For scripts", &["acquire", "renew", "release", "set-note", "get", "list", "watch", "data"]),
    (
        "For operators",
        &["status", "doctor", "ui", "history", "revoke", "force-release", "health", "bench"],
    ),
    (
        "For administrators",
        &["server", "store", "cluster", "verify-backup", "certs", "access", "completions"],
    ),
];

/// Replaces clap's flat list of subcommands with one list per group. The subcommands of the result
/// are hidden, so it is not for man pages or completions.
pub(super) fn with_groups(root: Command) -> Command {
    let root = root.mut_subcommands(|command| command.hide(true));
    let style = root.get_styles().get_header();
    let mut template = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, names) in GROUPS {
        let mut group = root.clone().disable_help_subcommand(true).help_template("{subcommands}");
        for (place, name) in names.iter().enumerate() {
            group = group.mut_subcommand(name, |command| command.hide(false).display_order(place));
        }
        let list = group.render_help();
        writeln!(template, "{style}{heading}:{style:#}\n{}", list.ansi()).expect("it is a string");
    }
    template
        .push_str("`leasehold help COMMAND` has details and examples.\n\n{all-args}{after-help}");
    root.override_usage("leasehold [OPTIONS] <COMMAND>").help_template(template)
}
