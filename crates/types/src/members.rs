//! Node ids and network addresses.

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::string::ToString;
use alloc::sync::Arc;
use core::fmt;
use core::net::{IpAddr, Ipv6Addr};

use crate::bad_field::BadField;
use crate::text::show_as_text;

/// The id of a lease node, 1 or more. It is generated at random when the disk is initialized, so a
/// node with a wiped disk is a new node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl From<u64> for NodeId {
    fn from(number: u64) -> Self {
        Self(number)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The address of a node or store: `host:port`, without a scheme. The host is a name, an IPv4
/// address, or an IPv6 address in brackets.
///
/// Cheap to clone: the text is shared.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(Arc<str>);

impl Address {
    /// Checks the syntax of host and port. It does not connect.
    pub fn new(field: impl Into<Cow<'static, str>>, text: &str) -> Result<Self, BadField> {
        const ALLOWED: &str = "host:port without a scheme, port 1 to 65535, such as \
                               \"lease-1:7100\" or \"[::1]:7100\"";
        match text.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port)) {
            true => Ok(Self(Arc::from(text))),
            false => Err(BadField::new(field, Self::quote(text), ALLOWED)),
        }
    }

    /// Quotes an invalid address for an error. Hides everything before an `@` and after an `=`,
    /// because a URL or a connection string can have a password there.
    #[doc(hidden)]
    pub fn quote(text: &str) -> String {
        let start = text.rfind('@').unwrap_or(0);
        let end = text.find('=').map_or(text.len(), |at| at + 1);
        let stars = |is_cut| if is_cut { "***" } else { "" };
        let shown = text.get(start..end).unwrap_or_default();
        format!("{:?}", [stars(start > 0), shown, stars(end < text.len())].concat())
    }

    /// The address as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name or IP address, without brackets and port.
    pub fn host(&self) -> &str {
        let host = self.0.split_once('@').or_else(|| self.0.rsplit_once(':'));
        host.unwrap_or_default().0.trim_matches(['[', ']'])
    }

    /// One of the IP addresses of this name, written `name@ip:port`. It is only for connecting:
    /// [`Self::new`] refuses this form.
    #[must_use]
    #[doc(hidden)]
    pub fn pinned_to(&self, ip: IpAddr) -> Self {
        let ip = if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
        Self(format!("{}@{ip}:{}", self.host(), self.port()).into())
    }

    /// Whether this address comes from [`Self::pinned_to`].
    #[doc(hidden)]
    pub fn is_pinned(&self) -> bool {
        self.0.contains('@')
    }

    /// Whether both have the same host and port, pinned or not.
    #[doc(hidden)]
    pub fn has_same_host_and_port(&self, other: &Self) -> bool {
        (self.host(), self.port()) == (other.host(), other.port())
    }

    fn port(&self) -> &str {
        self.0.rsplit_once(':').unwrap_or_default().1
    }
}

fn is_host(host: &str) -> bool {
    if let Some(inner) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return inner.parse::<Ipv6Addr>().is_ok();
    }
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    (1..=253).contains(&host.len()) && host.bytes().all(allowed)
}

fn is_port(port: &str) -> bool {
    port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

show_as_text!(Address);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_must_have_a_valid_host_and_a_nonzero_port() {
        for good in ["lease-1:7200", "127.0.0.1:1", "[::1]:65535", "a.b.example:7100"] {
            assert!(Address::new("peer_address", good).is_ok(), "{good}");
        }
        let bad = [
            "",
            ":7100",
            "host",
            "host:0",
            "host:65536",
            "host:+1",
            "http://h:1",
            "::1:7100",
            "h h:1",
        ];
        for bad in bad {
            assert_eq!(Address::new("peer_address", bad).expect_err(bad).field, "peer_address");
        }
    }
}
