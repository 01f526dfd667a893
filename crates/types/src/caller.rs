//! Callers: the client identities for per-client limits and fair queues.

use core::fmt;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// One client, for limits and fair queues. No caller can take more than half of a limit.
///
/// An authenticated client is identified by its principal. Any other client is identified by its
/// source address: an IPv4 address, or the first 64 bits of an IPv6 address, because one host can
/// use all addresses that share them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Caller(u64);

impl Caller {
    /// The node itself, for commands that no client sent.
    pub const NODE: Self = Self(0);

    /// A principal, from the digest of its name. The digest must be preimage-resistant, because two
    /// principals with the same number would own each other's leases.
    #[must_use]
    pub const fn principal(digest: u64) -> Self {
        Self(digest & !Self::KIND | Self::PRINCIPAL)
    }

    /// The bits that distinguish principals from addresses.
    const KIND: u64 = 0b11 << 62;
    /// The `KIND` bits of a principal. No assigned IPv6 address begins with them.
    const PRINCIPAL: u64 = 0b01 << 62;

    /// Whether the caller is authenticated.
    pub const fn is_principal(self) -> bool {
        self.0 & Self::KIND == Self::PRINCIPAL
    }

    /// Whether `other` may end or renew a lease of `self` by presenting only its token, which is
    /// public. Any client may do so if the owner is unauthenticated, because an address proves
    /// nothing. This also lets clients end their existing leases after they switch to certificates.
    #[must_use]
    pub fn allows_token_use_by(self, other: Self) -> bool {
        self == other || !self.is_principal()
    }

    /// The caller as a number, for log entries and messages between nodes.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.0
    }

    /// The caller with this number.
    #[must_use]
    pub const fn from_number(number: u64) -> Self {
        Self(number)
    }
}

impl From<IpAddr> for Caller {
    fn from(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(address) => Self(address.to_bits().into()),
            IpAddr::V6(Ipv6Addr::LOCALHOST) => Self(Ipv4Addr::LOCALHOST.to_bits().into()),
            IpAddr::V6(address) => {
                let caller = Self((address.to_bits() >> 64) as u64);
                if caller.is_principal() { Self(caller.0 | Self::KIND) } else { caller }
            }
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match u32::try_from(self.0) {
            Ok(0) => f.write_str("the node itself"),
            Ok(address) => write!(f, "{}", Ipv4Addr::from_bits(address)),
            Err(_) if self.is_principal() => write!(f, "principal {:016x}", self.0),
            Err(_) => write!(f, "{}/64", Ipv6Addr::from_bits(u128::from(self.0) << 64)),
        }
    }
}

/// For a service account of Kubernetes: its name up to and including the namespace. All accounts of
/// a namespace share their limits, because its team can create any number of them.
pub fn team_of(principal: &str) -> Option<&str> {
    let (_issuer, subject) = principal.strip_prefix("jwt:")?.split_once(':')?;
    let (_namespace, account) = subject.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    principal.strip_suffix(account)
}

/// The origin of a command: one connection of a caller. Queues serve callers round-robin, and also
/// the connections of each caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source {
    /// The caller that opened the connection.
    pub caller: Caller,
    /// The connection's number, unique at its port.
    pub connection: u64,
}

impl Source {
    /// The node itself.
    pub const NODE: Self = Self { caller: Caller::NODE, connection: 0 };
}

/// Identifies one connection of a caller in the replicated state, across all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionTag(pub u32);

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    fn caller(address: &str) -> Caller {
        Caller::from(address.parse::<IpAddr>().expect("an address"))
    }

    #[test]
    fn equivalent_ipv4_and_ipv6_addresses_map_to_the_same_caller() {
        assert_eq!(caller("10.0.0.7"), caller("::ffff:10.0.0.7"));
        assert_eq!(caller("127.0.0.1"), caller("::1"));
        assert_ne!(caller("127.0.0.1"), caller("127.0.0.2"));
    }

    #[test]
    fn ipv6_addresses_with_the_same_64_bit_prefix_map_to_the_same_caller() {
        assert_eq!(caller("2001:db8:1:2::1"), caller("2001:db8:1:2:ffff::9"));
        assert_ne!(caller("2001:db8:1:2::1"), caller("2001:db8:1:3::1"));
    }

    #[test]
    fn only_the_same_principal_may_use_a_token() {
        let [one, other] = [1, 2].map(Caller::principal);
        let (here, there) = (caller("10.0.0.7"), caller("2001:db8::1"));
        assert!(
            one.allows_token_use_by(one)
                && !one.allows_token_use_by(other)
                && !one.allows_token_use_by(here)
        );
        assert!(
            here.allows_token_use_by(there)
                && here.allows_token_use_by(one)
                && Caller::NODE.allows_token_use_by(here)
        );
    }

    #[test]
    fn an_ip_address_is_never_treated_as_a_principal() {
        for address in
            ["4000::1", "7fff:ffff::1", "2001:db8::1", "fe80::1", "::1", "255.255.255.255"]
        {
            assert!(!caller(address).is_principal(), "{address}");
        }
        assert!([0, 1, u64::MAX].map(Caller::principal).iter().all(|caller| caller.is_principal()));
    }

    #[test]
    fn a_caller_is_shown_as_its_address() {
        for (address, shown) in [("10.0.0.7", "10.0.0.7"), ("2001:db8::1", "2001:db8::/64")] {
            assert_eq!(caller(address).to_string(), shown);
            assert_eq!(Caller::from_number(caller(address).number()), caller(address));
        }
    }
}
