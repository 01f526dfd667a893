//! Cluster ids, resource names, holders and request ids.

use alloc::format;
use alloc::sync::Arc;
use core::borrow::Borrow;
use core::fmt;

use crate::bad_field::BadField;
use crate::text::{check_text, from_hex, has_byte, show_as_text};

/// Longest resource name, in bytes of UTF-8.
pub const RESOURCE_NAME_BYTES_MAX: usize = 256;

/// The placeholder for the resource and the holder of a lease that the client may not inspect.
pub const HIDDEN_NAME: &str = "(hidden)";

/// Longest holder, in bytes of UTF-8.
const HOLDER_BYTES_MAX: usize = 256;

/// Longest note, in bytes of UTF-8.
pub const NOTE_BYTES_MAX: usize = 1_024;

/// Longest name of a resource with slots, in bytes of UTF-8. It is lower than the usual limit,
/// because slot names append `#` and a number.
pub const SEMAPHORE_NAME_BYTES_MAX: usize = 200;

/// Longest cluster id, in bytes of UTF-8.
pub const CLUSTER_ID_BYTES_MAX: usize = 256;

/// The id of a lease cluster: 1 to 256 bytes of UTF-8 without control or invisible characters.
/// Tokens of different clusters cannot be compared.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(Arc<str>);

impl ClusterId {
    /// Checks the length and the characters of the text.
    pub fn new(text: &str) -> Result<Self, BadField> {
        const ALLOWED: &str = "1 to 256 bytes of UTF-8 without control or invisible characters";
        check_text("cluster_id", text, 1..=CLUSTER_ID_BYTES_MAX, ALLOWED)?;
        Ok(Self(Arc::from(text)))
    }

    /// Parses an optional id. An empty string gives `None`.
    #[doc(hidden)]
    pub fn parse_optional(text: &str) -> Result<Option<Self>, BadField> {
        match text.is_empty() {
            true => Ok(None),
            false => Self::new(text).map(Some),
        }
    }

    /// The id of a new cluster: its name, and 64 random bits.
    #[doc(hidden)]
    pub fn generate(name: &Name, random: u64) -> Self {
        Self(format!("{name}-{random:016x}").into())
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The human-readable name of a node or a cluster: 1 to 64 letters, digits, dots, hyphens and
/// underscores. No decision depends on it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Arc<str>);

impl Name {
    /// Checks the length and the characters of the text.
    pub fn new(field: &'static str, text: &str) -> Result<Self, BadField> {
        const ALLOWED: &str = "1 to 64 letters, digits, dots, hyphens and underscores";
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        match (1..=64).contains(&text.len()) && text.bytes().all(allowed) {
            true => Ok(Self(Arc::from(text))),
            false => Err(BadField::new(field, format!("{text:?}"), ALLOWED)),
        }
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The name of a protected resource: 1 to 256 bytes of UTF-8 without control or invisible
/// characters. `/` separates segments by convention only, because prefixes are matched byte by
/// byte.
///
/// Cheap to clone: the text is shared.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceName(Arc<str>);

impl ResourceName {
    /// Checks the length and the characters of the text.
    pub fn new(text: &str) -> Result<Self, BadField> {
        const ALLOWED: &str = "1 to 256 bytes of UTF-8 without control or invisible characters";
        check_text("resource", text, 1..=RESOURCE_NAME_BYTES_MAX, ALLOWED)?;
        Ok(Self(Arc::from(text)))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name under which stores fence a lease on this resource: `jobs/pool#3` for slot 3, and
    /// else the name itself.
    #[must_use]
    pub fn fenced_as(&self, slot: Option<u32>) -> Self {
        slot.map_or_else(|| self.clone(), |slot| Self(format!("{self}#{slot}").into()))
    }
}

/// The resource that a slot belongs to: `jobs/pool` for `jobs/pool#3`. `None` if this is not the
/// name of a slot.
pub fn resource_of_slot(name: &str) -> Option<&str> {
    // Fast path: many names end in digits, but few contain `#`.
    has_byte(name, b'#').then_some(())?;
    let digits = name.bytes().rev().take_while(u8::is_ascii_digit).count();
    name[..name.len() - digits].strip_suffix('#').filter(|_| digits > 0)
}

/// Splits `jobs/pool#3` into its resource and its slot. Any other name has no slot.
pub fn split_slot(name: &str) -> (&str, Option<u32>) {
    let Some(resource) = resource_of_slot(name) else { return (name, None) };
    // An overflowing number maps to `u32::MAX`, which is never a valid slot.
    (resource, Some(name[resource.len() + 1..].parse().unwrap_or(u32::MAX)))
}

/// Whether an access rule for `resources` covers this name: "" stands for everything, "billing/"
/// for all names that start with it, and "billing" for exactly this name and its slots.
pub fn rule_covers(resources: &str, name: &str) -> bool {
    name == resources
        || resource_of_slot(name) == Some(resources)
        || (resources.is_empty() || resources.ends_with('/')) && name.starts_with(resources)
}

/// A human-readable label for a claim's owner: `host/pid/name`. At most 256 bytes of UTF-8 without
/// control or invisible characters; may be empty. It does not identify the owner.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Holder(Arc<str>);

impl Holder {
    /// Checks the length and the characters of the text.
    pub fn new(text: &str) -> Result<Self, BadField> {
        const ALLOWED: &str = "at most 256 bytes of UTF-8 without control or invisible characters";
        check_text("holder", text, 0..=HOLDER_BYTES_MAX, ALLOWED)?;
        Ok(Self(Arc::from(text)))
    }

    /// The holder as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A holder's text for other clients, for example its address or its progress. At most 1,024 bytes
/// of UTF-8 without control or invisible characters. Empty if there is none.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Note(Option<Arc<str>>);

impl Note {
    /// Checks the length and the characters of the text.
    #[inline]
    pub fn new(text: &str) -> Result<Self, BadField> {
        const ALLOWED: &str =
            "at most 1,024 bytes of UTF-8 without control or invisible characters";
        if text.is_empty() {
            return Ok(Self(None));
        }
        check_text("note", text, 0..=NOTE_BYTES_MAX, ALLOWED)?;
        Ok(Self(Some(Arc::from(text))))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }

    /// Whether there is no note.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

/// The authenticated identity of a claim's owner, such as `cn:worker`. Empty for an anonymous
/// owner, and in responses to clients without the permission `force`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PrincipalName(Option<Arc<str>>);

impl PrincipalName {
    /// Checks the length and the characters of the text.
    #[inline]
    pub fn new(text: &str) -> Result<Self, BadField> {
        const ALLOWED: &str = "at most 512 bytes of UTF-8 without control or invisible characters";
        if text.is_empty() {
            return Ok(Self(None));
        }
        check_text("principal", text, 0..=512, ALLOWED)?;
        Ok(Self(Some(Arc::from(text))))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }
}

/// The client-generated idempotency key of a claim: 128 random bits.
///
/// The client chooses it before the first attempt and repeats it with every retry, so that a lost
/// response never leads to a second claim (as it did in ZOOKEEPER-1262).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId([u8; 16]);

impl RequestId {
    /// The placeholder for the id of another client's claim, which servers do not reveal.
    pub const HIDDEN: Self = Self([0; 16]);

    /// Wraps 16 bytes without validation.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Takes a slice of exactly 16 bytes. Refuses 16 zeros, because all clients that forget to fill
    /// their buffer would share one claim.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, BadField> {
        let got = match bytes.try_into().map(Self) {
            Ok(Self::HIDDEN) => "16 zero bytes".into(),
            Ok(id) => return Ok(id),
            Err(_) => format!("{} bytes", bytes.len()),
        };
        Err(BadField::new("request_id", got, "exactly 16 random bytes"))
    }

    /// The 16 bytes.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl core::str::FromStr for RequestId {
    type Err = BadField;

    fn from_str(text: &str) -> Result<Self, BadField> {
        let bad = || BadField::new("request_id", format!("{text:?}"), "32 hexadecimal digits");
        Self::from_slice(&from_hex::<16>(text).ok_or_else(bad)?)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RequestId({self})")
    }
}

/// A signature that proves that a cluster has granted a lease with this token. Stores check it if
/// they have the cluster's keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct GrantProof([u8; Self::BYTES]);

impl GrantProof {
    /// The length: 4 bytes for the key's id, and 16 for the proof.
    pub const BYTES: usize = 20;

    /// Wraps the bytes without validation.
    pub const fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        Self(bytes)
    }

    /// The bytes.
    pub const fn as_bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }

    /// Parses an optional proof. An empty slice gives `None`.
    #[doc(hidden)]
    pub fn from_optional(bytes: &[u8]) -> Result<Option<Self>, BadField> {
        match (bytes.is_empty(), bytes.try_into()) {
            (true, _) => Ok(None),
            (_, Ok(bytes)) => Ok(Some(Self(bytes))),
            (_, Err(_)) => {
                let allowed = "the 20 bytes of `Lease.proof`, or nothing";
                Err(BadField::new("proof", format!("{} bytes", bytes.len()), allowed))
            }
        }
    }
}

impl core::str::FromStr for GrantProof {
    type Err = BadField;

    fn from_str(text: &str) -> Result<Self, BadField> {
        let bad = || {
            BadField::new("proof", format!("{} characters", text.len()), "40 hexadecimal digits")
        };
        from_hex(text).map(Self).ok_or_else(bad)
    }
}

impl fmt::Display for GrantProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Redacts the bytes, because a proof is a credential for writes.
impl fmt::Debug for GrantProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GrantProof(..)")
    }
}

impl Borrow<str> for ResourceName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

show_as_text!(PrincipalName, ClusterId, Name, ResourceName, Holder, Note);

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn a_slot_name_maps_back_to_its_resource() {
        let slot = ResourceName::new("jobs/pool").expect("a name").fenced_as(Some(31));
        assert_eq!(slot.as_str(), "jobs/pool#31");
        assert_eq!(resource_of_slot(slot.as_str()), Some("jobs/pool"));
        for other in ["jobs/pool", "jobs/pool#", "jobs/pool#a", "jobs#1/pool", "3"] {
            assert_eq!(resource_of_slot(other), None, "{other}");
        }
    }

    #[test]
    fn a_resource_name_has_1_to_256_printable_bytes() {
        assert!(ResourceName::new("jobs/nightly").is_ok());
        assert!(ResourceName::new(&"x".repeat(256)).is_ok());
        for bad in ["", &"x".repeat(257), "a\nb", "a\u{7f}", "\u{85}", "a\u{200b}"] {
            let complaint = ResourceName::new(bad).expect_err("outside the bounds");
            assert_eq!(complaint.field, "resource");
        }
    }

    #[test]
    fn an_error_gives_the_actual_and_the_allowed_value() {
        let complaint = ResourceName::new("a\tb").expect_err("has a tab").to_string();
        assert_eq!(
            complaint,
            "resource: got control character U+0009 at byte 1, expected \
             1 to 256 bytes of UTF-8 without control or invisible characters"
        );
    }

    #[test]
    fn names_must_be_shell_safe_and_a_cluster_id_is_the_name_plus_16_hex_digits() {
        let name = Name::new("cluster_name", "prod.eu-1_b").expect("a host name");
        assert_eq!(ClusterId::generate(&name, 0xAB).as_str(), "prod.eu-1_b-00000000000000ab");
        for bad in ["", "a b", "$x", "é", &"x".repeat(65)] {
            assert_eq!(Name::new("name", bad).expect_err(bad).field, "name");
        }
    }

    #[test]
    fn a_request_id_is_exactly_sixteen_bytes_that_are_not_all_zero() {
        assert!(RequestId::from_slice(&[7; 16]).is_ok());
        assert!("0".repeat(32).parse::<RequestId>().is_err());
        for length in [0, 15, 16, 17] {
            let bytes = alloc::vec![0; length];
            assert_eq!(RequestId::from_slice(&bytes).expect_err("is no id").field, "request_id");
        }
    }
}
