//! Random ids of data directories and of process runs.

use std::fmt;

use leasehold_types::NodeId;

/// 128 random bits that identify one data directory forever.
///
/// The id of the disk's node consists of 53 of these bits. So a wiped disk gets a new node id, and
/// node ids are exact in JSON parsers that use 64-bit floats. The other bits are a secret key: a
/// peer that knows them can add the node to a cluster, unless the node already belongs to one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskId(pub [u8; 16]);

impl DiskId {
    /// The id of the node that uses this disk. It is at least 1.
    #[must_use]
    pub fn node_id(self) -> NodeId {
        NodeId((u128::from_le_bytes(self.0) as u64 & ((1 << 53) - 1)).max(1))
    }

    /// Returns this id with its secret key zeroed.
    #[must_use]
    pub fn without_key(self) -> Self {
        Self(u128::from(self.node_id().0).to_le_bytes())
    }
}

/// 128 random bits that identify one run of a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootId(pub [u8; 16]);

/// Shows only the node id, because the rest is a secret key.
impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.node_id().fmt(f)
    }
}

impl fmt::Debug for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DiskId({self})")
    }
}

impl fmt::Display for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BootId({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_id_has_at_most_53_bits_and_is_never_zero() {
        assert_eq!(DiskId([0xFF; 16]).node_id(), NodeId((1 << 53) - 1));
        assert_eq!(DiskId([0; 16]).node_id(), NodeId(1));
        let mut bytes = [9; 16];
        bytes[..8].copy_from_slice(&7_u64.to_le_bytes());
        assert_eq!(DiskId(bytes).to_string(), "7", "the rest is secret");
    }
}
