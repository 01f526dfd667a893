//! Access control: the name that a client has proven ([`Principal`]), the rules that say what it
//! may do ([`Rules`]), and proofs that a grant is real ([`GrantKeys`]).
//!
//! The table [`rpcs::ALL`] maps each call to the right that it needs. Servers check the rights with
//! it, and a test compares it with the proto files.
//!
//! Deliberately absent: files, clocks and connections. This crate only reads bytes and answers
//! questions.

mod bad_toml;
mod certificate;
mod principal;
mod proof;
mod right;
pub mod rpcs;
mod rules;

pub use bad_toml::{BadToml, from_table, from_toml};
pub use certificate::CertificateFields;
pub use principal::{BadCertificate, Pattern, Principal};
pub use proof::{BadGrantKeys, Grant, GrantKeys};
pub use right::{Right, Scope};
pub use rules::{BadRules, BearerHash, Rule, Rules};
