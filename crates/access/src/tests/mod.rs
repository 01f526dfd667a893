//! Tests of issuers, their tokens, and the rules and quotas for teams.

mod teams;
mod tokens;
