//! Pagination of list responses.

use leasehold_types::Fault;

use crate::error::outcome_unknown;

/// The largest page that the servers allow.
pub(crate) const PAGE_SIZE: u32 = 10_000;

/// Moves `page_token` to the next page. Returns false after the last one.
///
/// # Errors
/// [`Fault::OutcomeUnknown`] if the server's page token does not advance.
pub fn next_page(page_token: &mut String, next: String) -> Result<bool, Fault> {
    // Without this check, a server that repeats a page would make the list endless.
    if !next.is_empty() && next <= *page_token {
        return Err(outcome_unknown("the server repeated a page of the list"));
    }
    *page_token = next;
    Ok(!page_token.is_empty())
}
