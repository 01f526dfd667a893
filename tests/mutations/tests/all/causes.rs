//! Checks what `leasehold_types::with_causes` relies on: no error has its cause both in its text
//! and as its source.

use std::fs;
use std::path::Path;

use leasehold_mutations::sources;

/// The error messages that include the text of their source error.
fn quoting(source: &str) -> Vec<&str> {
    let errors = source.split("#[error(").skip(1).filter_map(|rest| rest.split_once(")]\n"));
    let quotes = |(text, item): (&str, &str)| {
        let item = item.lines().next().unwrap_or_default();
        let names_a_source = item.contains("#[from]") || item.contains("#[source]");
        text.contains("{source") || names_a_source && text.contains("{0")
    };
    errors.filter(|error| quotes(*error)).map(|(text, _)| text).collect()
}

#[test]
fn no_error_message_repeats_its_source() {
    let found = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates"));
    assert!(found.len() > 100, "this test sees the sources");
    for path in found {
        let source = fs::read_to_string(&path).expect("a source file");
        assert_eq!(quoting(&source), Vec::<&str>::new(), "{}", path.display());
    }
}

#[test]
fn an_error_message_that_repeats_its_source_is_detected() {
    let variant = "#[error(\"failed: {0}\")]\n    Failed(#[from] io::Error),\n";
    let field = "#[error(\"failed: {source}\")]\n    Failed { source: io::Error },\n";
    assert_eq!((quoting(variant).len(), quoting(field).len()), (1, 1));
    assert_eq!(quoting("#[error(\"failed: {0}\")]\n    Failed(String),\n").len(), 0);
}
