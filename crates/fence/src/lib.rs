//! The high-water rule: storage refuses a fencing token smaller than one it has already seen.
//!
//! A lock service cannot stop a paused holder from writing late. Only the storage that it writes to
//! can (Kleppmann, "How to do distributed locking", 2016; the idea is Chubby's sequencer, Burrows,
//! OSDI 2006, section 2.4). This crate is that rule and nothing else, so that it can be put into
//! any storage: a SQL table, a file format, a queue consumer.
//!
//! For each resource the storage keeps a high-water [`Mark`]: the highest (token, sequence) it has
//! seen. A write carries its fencing token and a sequence number, which counts the writes under
//! that token: 1, 2, 3. The sequence number lets the storage recognise a retry. [`Mark::admit`]
//! decides:
//!
//! | the write's (token, sequence) | admission | the storage |
//! |---|---|---|
//! | above the mark | [`Admission::Accept`] a new mark | applies it, stores mark and answer |
//! | equal to the mark | [`Admission::Repeat`] | returns the stored answer, applies nothing |
//! | same token, smaller sequence | [`Stale::Sequence`] | refuses: a late duplicate |
//! | smaller token | [`Stale::Token`] | refuses: the lease was lost |
//!
//! A writer that never retries sends sequence 0. Then only the token is checked: it must not be
//! smaller than the mark's token. If a client reads data in order to change it and write it back,
//! the storage calls [`Mark::raise`] before the read. After a restore from a backup, a [`Floor`]
//! replaces the marks that the backup lacks.
//!
//! # Putting it into your own storage
//!
//! Mark, response and data change in **one** transaction, which is durable **before** the reply.
//! Here `Disk` stands for any such transaction: a SQL transaction, a write batch, an atomic rename.
//!
//! ```
//! use leasehold_fence::{Admission, Mark, Stale};
//! use leasehold_types::FencingToken;
//!
//! /// One row per resource: UPDATE .. SET token = ?, sequence = ?, answer = ?, balance = ?
//! #[derive(Clone, Copy, Default)]
//! struct Row { mark: Mark, answer: i64, balance: i64 }
//!
//! struct Account { disk: Disk }
//!
//! impl Account {
//!     /// Every change goes through here: deposits, withdrawals, closing the account.
//!     fn add(&mut self, token: FencingToken, sequence: u64, amount: i64) -> Result<i64, Stale> {
//!         let row = self.disk.read();
//!         match row.mark.admit(token, sequence)? {
//!             Admission::Repeat => Ok(row.answer),
//!             Admission::Accept(mark) => {
//!                 let balance = row.balance + amount;
//!                 self.disk.write_and_sync(Row { mark, answer: balance, balance });
//!                 Ok(balance)
//!             }
//!         }
//!     }
//! }
//! # struct Disk(Row);
//! # impl Disk {
//! #     fn read(&self) -> Row { self.0 }
//! #     fn write_and_sync(&mut self, row: Row) { self.0 = row }
//! # }
//! # let token = |value| FencingToken::new(value).expect("not 0");
//! # let mut account = Account { disk: Disk(Row::default()) };
//!
//! assert_eq!(account.add(token(33), 1, 10), Ok(10));
//! assert_eq!(account.add(token(33), 1, 10), Ok(10)); // sent twice, applied once
//! assert_eq!(account.add(token(34), 1, 5), Ok(15)); // the next holder
//! let late = account.add(token(33), 2, 100); // the first one wakes up
//! assert!(matches!(late, Err(Stale::Token { .. })));
//! assert_eq!(account.disk.read().balance, 15);
//! ```
//!
//! # Mistakes that break the rule
//!
//! * Comparing for equality ("the token must be the current one"). Then the storage must learn of
//!   every new holder before it can refuse the old one. Accept an equal token (the same holder
//!   writes again) and a larger one (a newer holder). Equality is enough only if each holder first
//!   writes its token to the storage, as in `docs/databases.md`.
//! * Reading without raising the mark. The old holder can then write between the new holder's read
//!   and its write, and that update is lost.
//! * Keeping the mark in memory. After a restart, a late write of a paused holder is accepted.
//! * Serving from empty storage. After the loss of a volume, every old token is accepted.
//! * Mistaking another write with the same token and sequence for a retry. Store a checksum of the
//!   write with its response, and refuse a write that differs.
//! * Replying before the mark is durable, or making data and mark durable one after the other.
//! * Checking the token on put, but not on delete, append, truncate or rename.
//! * Deriving the mark from the data (the largest token stored beside a value). Deleting the data
//!   then deletes the mark, but the mark must outlive all data that it protects.
//! * Checking first and changing later without a lock in between. Then two writers can both pass
//!   the check.
//!
//! # Out of scope
//!
//! This crate has no clocks, leases or storage. The rule works even when the lease service is
//! wrong, slow or down. The crate does not verify that a token was ever issued. Any client with
//! write access can present a huge token and lock out all others, so restrict write access first.
#![no_std]

mod floor;
mod mark;
mod stale;

pub use floor::Floor;
pub use mark::{Admission, Mark};
pub use stale::Stale;

/// The same rule for PostgreSQL: a script that installs it, with the tables of the store.
///
/// The files are the parts of one PL/pgSQL block. They contain nothing that a migration tool takes
/// for a placeholder or an escape: no `?`, `:name`, `${` or backslash.
pub const POSTGRESQL: &str = concat!(
    include_str!("../postgresql/begin.sql"),
    include_str!("../postgresql/tables.sql"),
    include_str!("../postgresql/pieces.sql"),
    include_str!("../postgresql/location.sql"),
    include_str!("../postgresql/floors.sql"),
    include_str!("../postgresql/wait.sql"),
    include_str!("../postgresql/fence.sql"),
    include_str!("../postgresql/libraries.sql"),
    include_str!("../postgresql/commit.sql"),
    include_str!("../postgresql/prune.sql"),
    include_str!("../postgresql/protect.sql"),
    include_str!("../postgresql/raise_floor.sql"),
    include_str!("../postgresql/repair.sql"),
    include_str!("../postgresql/dumps.sql"),
    include_str!("../postgresql/privileges.sql"),
    include_str!("../postgresql/end.sql"),
);

/// Gives the tables that 0.1.0 has protected today's triggers. It commits once for each table, so
/// it runs after [`POSTGRESQL`], outside of a transaction.
pub const POSTGRESQL_PROTECTED_TABLES: &str = include_str!("../postgresql/protected_tables.sql");
