//! Scripted tests. Each step contains the commands, and one line of text for each expected response
//! and event.

mod bounds;
mod kinds;
mod leases;
mod owners;
mod reading;
mod request_ids;
mod version_2;
mod version_3;
mod version_5;
mod waiting;
