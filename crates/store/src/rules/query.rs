//! Reads, and what they return. `Get` and `List` are the same query: a range of keys.

use leasehold_fence::Mark;
use leasehold_types::{
    CheckedStoreGet, CheckedStoreList, ClusterId, FencingToken, KEY_BYTES_MAX, ResourceName,
};

use super::entry::Entry;
use super::request::{Confirmation, Request};

/// A range query: the first keys of a resource that are >= `from`, > `after` and < `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Query {
    pub(crate) resource: ResourceName,
    pub(crate) token: Option<FencingToken>,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) confirmation: Confirmation,
    pub(crate) from: String,
    pub(crate) after: String,
    pub(crate) end: String,
    pub(crate) page_size: usize,
}

/// The response to a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The entries, in byte order of their keys.
    pub entries: Vec<Entry>,
    /// Whether more entries follow the last of these.
    pub more: bool,
    /// The resource's high-water mark at the time of the read.
    pub mark: Mark,
}

impl Query {
    /// The request that raises the high-water mark to this read's token. `None` for a read without
    /// a token.
    pub(crate) fn raise(&self) -> Option<Request> {
        let (token, cluster_id) = (self.token?, self.cluster_id.clone());
        let (resource, confirmation) = (self.resource.to_string(), self.confirmation);
        Some(Request::Raise { resource, token, cluster_id, confirmation })
    }
}

impl From<CheckedStoreGet> for Query {
    fn from(CheckedStoreGet { resource, key, token, cluster_id }: CheckedStoreGet) -> Self {
        // Keys contain no control characters, so this range covers exactly one key.
        let end = format!("{key}\u{1}");
        let (confirmation, after) = (Confirmation::Unneeded, String::new());
        Self { resource, token, cluster_id, confirmation, from: key, after, end, page_size: 1 }
    }
}

impl From<CheckedStoreList> for Query {
    fn from(list: CheckedStoreList) -> Self {
        let CheckedStoreList { resource, prefix, page_size, after, token, cluster_id } = list;
        // PostgreSQL text cannot contain NUL. Replacing it is safe, because keys contain no control
        // characters.
        let without_nul = |text: String| text.replace('\0', "\u{1}");
        let (from, after) = (without_nul(prefix), without_nul(after.unwrap_or_default()));
        let (confirmation, end) = (Confirmation::Unneeded, end_of(&from));
        Self { resource, token, cluster_id, confirmation, from, after, end, page_size }
    }
}

/// The exclusive upper bound of the keys with this prefix.
pub(crate) fn end_of(prefix: &str) -> String {
    let mut end = prefix.to_owned();
    while let Some(last) = end.pop() {
        // The range skips surrogate code points.
        if let Some(next) = (last..=char::MAX).nth(1) {
            end.push(next);
            return end;
        }
    }
    char::MAX.to_string().repeat(KEY_BYTES_MAX / char::MAX.len_utf8() + 1)
}

#[cfg(test)]
mod tests {
    use super::end_of;

    #[test]
    fn the_range_end_of_a_prefix_sorts_after_all_its_keys() {
        assert_eq!(end_of("jobs/"), "jobs0");
        assert_eq!(end_of("a\u{d7ff}"), "a\u{e000}");
        assert_eq!(end_of("a\u{10ffff}"), "b");
        assert!(end_of("").as_str() > "\u{10ffff}".repeat(256).as_str());
    }
}
