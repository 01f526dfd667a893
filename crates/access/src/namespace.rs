//! The placeholder `{namespace}`, with which one rule gives each team its own prefix.

use leasehold_types::BadField;

/// In a principal, it matches one DNS label. In a resource, it stands for that label.
pub(crate) const PLACEHOLDER: &str = "{namespace}";
const LABEL_BYTES_MAX: usize = 63;

fn is_in_label(character: char) -> bool {
    matches!(character, 'a'..='z' | '0'..='9' | '-')
}

/// Splits `text` after the DNS label at its start.
pub(crate) fn split_label(text: &str) -> Option<(&str, &str)> {
    let end = text.find(|it| !is_in_label(it)).unwrap_or(text.len());
    (1..=LABEL_BYTES_MAX).contains(&end).then(|| text.split_at(end))
}

/// Refuses a misspelt placeholder, which would be matched literally. Other text in braces, such as
/// a GUID, is allowed.
pub(crate) fn check_braces(field: &'static str, text: &str) -> Result<(), BadField> {
    let is_word = |it: &str| it.chars().all(|it| it.is_ascii_alphabetic() || " _-.".contains(it));
    let mut words = text.split('{').skip(1).filter_map(|it| Some(it.split_once('}')?.0));
    if words.any(|word| is_word(word) && word != "namespace")
        || text.contains("${")
        || text.contains("{{")
    {
        let allowed = "the placeholder `{namespace}`, and no other";
        return Err(BadField::new(field, format!("{text:?}"), allowed));
    }
    Ok(())
}

/// A text that can contain the placeholder once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Template {
    text: String,
    /// The position of the placeholder.
    at: Option<usize>,
}

impl Template {
    /// A pattern for principals. The end of the label must be unambiguous.
    pub(crate) fn of_principal(text: &str) -> Result<Self, BadField> {
        check_braces("principal", text)?;
        let allowed = "one `{namespace}`, at the end or before a separator such as `:`";
        Self::new(text, |after| !after.starts_with(|it| is_in_label(it) || it == '*'))
            .ok_or_else(|| BadField::new("principal", format!("{text:?}"), allowed))
    }

    /// A name or a prefix. A `/` must follow the placeholder, so that no namespace gets a part of
    /// another one's prefix.
    pub(crate) fn of_resource(field: &'static str, text: &str) -> Result<Self, BadField> {
        let allowed = "a prefix with one `{namespace}/`, such as \"apps/{namespace}/\"";
        Self::new(text, |after| after.starts_with('/') && after.ends_with('/'))
            .ok_or_else(|| BadField::new(field, format!("{text:?}"), allowed))
    }

    fn new(text: &str, may_follow: impl Fn(&str) -> bool) -> Option<Self> {
        let template = Self { text: text.to_owned(), at: text.find(PLACEHOLDER) };
        let is_valid = |(_, after): (_, &str)| may_follow(after) && !after.contains(PLACEHOLDER);
        template.around().is_none_or(is_valid).then_some(template)
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    /// The text before and after the placeholder. `None` without a placeholder.
    pub(crate) fn around(&self) -> Option<(&str, &str)> {
        self.at.map(|at| (&self.text[..at], &self.text[at + PLACEHOLDER.len()..]))
    }

    /// The text with `label` in the place of the placeholder.
    pub(crate) fn with(&self, label: &str) -> String {
        self.text.replacen(PLACEHOLDER, label, 1)
    }

    /// If this resource pattern covers `name`: the part of `name` that it matches, and the label
    /// in that part, which is empty without a placeholder.
    pub(crate) fn cover<'a>(&self, name: &'a str) -> Option<(&'a str, &'a str)> {
        let Some((before, after)) = self.around() else {
            let is_covered = leasehold_types::rule_covers(&self.text, name);
            return is_covered.then(|| (&name[..self.text.len()], ""));
        };
        let (label, rest) = split_label(name.strip_prefix(before)?)?;
        Some((&name[..name.len() - rest.strip_prefix(after)?.len()], label))
    }
}
