//! Tests of the gRPC path with HTTP/2: three nodes, a store and the client library, in one thread,
//! on the TCP of turmoil's simulated network.
//!
//! `leasehold_sim::simulation` tests the same programs with far more faults, but without HTTP/2.
//! This suite tests what HTTP/2 adds: flow control, keepalives, and connections that break and are
//! opened again.
//!
//! Time, network, clocks and the disks of nodes are simulated. The store's database is in a real
//! directory. turmoil does not retransmit lost TCP segments, so a connection that was cut stays
//! silent until a keepalive or a timeout ends it. Every test proves that its fault happened:
//! [`network::CountingStream`] counts writes into a link that is cut or held. A held link buffers
//! all messages until it is released.

mod forwarding;
mod hosts;
mod machine;
mod network;
mod panics;
mod plain;
mod runtime;
mod session;
mod simulation;
mod store;
mod waiting;
