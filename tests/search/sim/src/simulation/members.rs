//! The members of simulated clusters.
//!
//! Each machine has a small number, which appears in its addresses. The node id on its first disk
//! is the same number, to keep traces readable. Each replacement disk gets a new node id.

use leasehold_disk::DiskId;
use leasehold_raft::Member;
use leasehold_types::{Address, Name};

/// The difference between the node ids on two successive disks of one machine.
const NEXT_DISK: u64 = 100;

/// The id of a machine's disk. The first disk of a machine has the number 0.
pub(crate) fn disk_id(machine: u64, disk: u64) -> DiskId {
    let key = (machine << 32 | disk) ^ 0xA5A5_5A5A_C3C3_3C3C;
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&(machine + NEXT_DISK * disk).to_le_bytes());
    bytes[8..].copy_from_slice(&key.to_le_bytes());
    DiskId(bytes)
}

/// The node that runs on a machine with this disk.
pub(crate) fn member(machine: u64, disk_id: DiskId) -> Member {
    let address = |kind| Address::new("address", &format!("{kind}-{machine}:1")).expect("a port");
    Member {
        disk_id,
        name: Name::new("name", &format!("node-{machine}")).expect("a valid name"),
        client_address: address("client"),
        peer_address: address("peer"),
    }
}

/// The nodes on the first disks of the machines 1 to `machines`.
pub(crate) fn initial_members(machines: u64) -> Vec<Member> {
    (1..=machines).map(|machine| member(machine, disk_id(machine, 0))).collect()
}

/// The machine at the address of a member.
pub(crate) fn machine_of(member: &Member) -> u64 {
    let host = member.peer_address.as_str().trim_start_matches("peer-").trim_end_matches(":1");
    host.parse().expect("an address from `member`")
}

/// The name of all simulated clusters.
pub(crate) fn cluster_name() -> Name {
    Name::new("cluster_name", "simulated").expect("a valid name")
}
