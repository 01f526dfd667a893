//! Access control: a client's authenticated identity ([`Principal`]), the rules that say what it
//! may do ([`Rules`]), the tokens of issuers ([`Jwt`]), and grant proofs ([`ProofKey`]).
//!
//! The table [`rpcs::ALL`] maps each call to the permission that it needs. Servers check the
//! permissions with it, and a test compares it with the proto files.
//!
//! This crate does no I/O and reads no clocks.

mod bad_toml;
mod certificate;
mod issuer;
mod jwks;
mod jwt;
mod namespace;
mod permission;
mod principal;
mod proof;
mod quota;
pub mod rpcs;
mod rules;
#[cfg(test)]
mod tests;

pub use bad_toml::{BadToml, from_table, from_toml};
pub use certificate::CertificateFields;
pub use issuer::{Issuer, KeySource};
pub use jwks::{BadKeySet, Key, KeySet};
pub use jwt::{BadJwt, Jwt, VerifiedJwt};
pub use permission::{Permission, Scope};
pub use principal::{BadCertificate, Pattern, Principal};
pub use proof::{Grant, ProofKey};
pub use quota::Quota;
pub use rules::{BadRules, BearerHash, Rule, Rules, check_typed_prefix};
