//! Generates `docs/reference/commands.md` from the help texts, and checks that it is current.

use clap::{Arg, Command};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/commands.md");

/// Escapes the characters that Markdown would interpret, except within backticks.
fn escape(text: &str) -> String {
    let escape_prose = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escape_prose).collect::<Vec<_>>().join("`")
}

fn row(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).expect("each argument has a help text");
    let mut text = escape(&help.to_string()).replace('\n', " ").replace('|', "\\|");
    if arg.get_action().takes_values() {
        let values: Vec<_> =
            arg.get_possible_values().iter().map(|it| format!("`{}`", it.get_name())).collect();
        if !values.is_empty() {
            text += &format!(" [values: {}]", values.join(", "));
        }
        for default in arg.get_default_values().iter().filter(|it| !it.is_empty()) {
            text += &format!(" [default: {}]", default.display());
        }
    }
    text.extend(arg.get_env().map(|name| format!(" [env: `{}`]", name.display())));
    let short = arg.get_short().map_or_else(String::new, |short| format!("-{short}, "));
    let name = arg.to_string().replace('|', "\\|");
    format!("| `{short}{name}` | {text} |\n")
}

/// One table for each heading of the help.
fn tables<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let is_listed =
        |arg: &&Arg| !arg.is_hide_set() && !["help", "version"].contains(&arg.get_id().as_str());
    let mut args: Vec<_> = args.filter(is_listed).collect();
    args.sort_by_key(|arg| (arg.get_help_heading(), !arg.is_positional()));
    let table = |group: &[&Arg]| {
        let heading = group[0].get_help_heading().unwrap_or("Argument");
        let rows: String = group.iter().copied().map(row).collect();
        format!("\n| {heading} | Description |\n|---|---|\n{rows}")
    };
    args.chunk_by(|a, b| a.get_help_heading() == b.get_help_heading()).map(table).collect()
}

fn subcommands(parent: &Command) -> impl Iterator<Item = &Command> {
    parent.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help")
}

fn section(command: &Command) -> String {
    let name = command.get_bin_name().unwrap();
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let (level, usage) = ("#".repeat(name.split(' ').count()), command.clone().render_usage());
    let mut text = format!("\n{level} {name}\n\n{}\n\n```text\n{usage}\n```\n", escape(&about));
    let is_common = |arg: &Arg| arg.is_global_set() && arg.get_help_heading().is_some();
    text += &tables(command.get_arguments().filter(|arg| !is_common(arg)));
    let examples = command.get_after_long_help().or(command.get_after_help());
    text.extend(examples.map(|examples| format!("\n```text\n{examples}\n```\n")));
    text.extend(subcommands(command).map(section));
    text
}

pub(super) fn assert_current(mut root: Command) {
    root.build();
    let mut page = String::from(
        "# Commands\n\nThis page is generated from the help texts of `leasehold`.\n\n\
         | Command | Purpose |\n|---|---|\n",
    );
    for command in subcommands(&root) {
        let (name, about) = (command.get_name(), command.get_about().unwrap());
        page += &format!("| [`{name}`](#leasehold-{name}) | {about} |\n");
    }
    page += &format!("\n## Global options\n{}", tables(root.get_arguments()));
    let exit_codes = crate::exit::HELP.trim_start_matches("Exit codes:");
    page += &format!("\n## Exit codes\n\n```text{exit_codes}\n```\n");
    page.extend(subcommands(&root).map(section));
    if std::env::var_os("GENERATE").is_some() {
        std::fs::write(FILE, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(FILE).unwrap() == page,
        "the help has changed: run `GENERATE=1 cargo test --workspace --lib help_texts`, and \
         review the diff of {FILE}"
    );
}
