//! Fuzz targets: properties that must hold for any bytes that a client, a node, a disk or a user
//! could send.
//!
//! Each module is one target. Its function `check` takes any bytes, and panics if something is
//! wrong. The fuzzer calls it with new inputs, and a test with all stored inputs. A target checks
//! more than the absence of panics: it compares the result with a naive model, or checks a round
//! trip.
//!
//! Most targets take two kinds of input, and the first byte selects the kind. Bytes that were
//! recorded in a real run let the fuzzer start from realistic input. Values that `arbitrary`
//! generates get past checksums and lengths.
//!
//! Targets use no sockets, threads, real clocks or real disks, so each failure is reproducible.

mod input;

pub mod apply;
pub mod arguments;
pub mod claims;
pub mod config;
pub mod core_codec;
pub mod disk_records;
pub mod durations;
pub mod lease_requests;
pub mod log_records;
pub mod names;
pub mod peer_messages;
pub mod session;
pub mod snapshots;
pub mod store_engine;
pub mod store_requests;
pub mod stream_recovery;
pub mod whole_files;

/// The name and the function of a target.
pub type Target = (&'static str, fn(&[u8]));

/// All targets.
pub const TARGETS: [Target; 17] = [
    ("apply", apply::check),
    ("arguments", arguments::check),
    ("claims", claims::check),
    ("config", config::check),
    ("core_codec", core_codec::check),
    ("disk_records", disk_records::check),
    ("durations", durations::check),
    ("lease_requests", lease_requests::check),
    ("log_records", log_records::check),
    ("names", names::check),
    ("peer_messages", peer_messages::check),
    ("session", session::check),
    ("snapshots", snapshots::check),
    ("store_engine", store_engine::check),
    ("store_requests", store_requests::check),
    ("stream_recovery", stream_recovery::check),
    ("whole_files", whole_files::check),
];
