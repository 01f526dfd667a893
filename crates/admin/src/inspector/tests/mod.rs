//! Runs the inspector against fake servers, in virtual time.

mod cluster;
mod findings;
mod history;
mod servers;
mod verdict;
