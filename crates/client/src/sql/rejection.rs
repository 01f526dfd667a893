//! The tag in the message of a rejected token, such as `[leasehold LH001 token=33 limit=34]`.
//!
//! Every driver passes the message on, but each keeps the SQLSTATE in another place, if at all.

use crate::error::LostReason;

/// A token that the database has rejected.
pub(crate) struct Rejection {
    pub(crate) token: u64,
    pub(crate) reason: LostReason,
}

impl Rejection {
    /// Returns all tags in `text`, because a resource's name can contain one too.
    pub(crate) fn find_all(text: &str) -> Vec<Self> {
        text.split("[leasehold ").skip(1).filter_map(Self::parse).collect()
    }

    fn parse(text: &str) -> Option<Self> {
        let (tag, _) = text.split_once(']')?;
        let (code, numbers) = tag.split_once(" token=")?;
        let (token, limit) = numbers.split_once(" limit=")?;
        let token = token.parse().ok()?;
        let limit = limit.parse().ok()?;
        let reason = match code {
            "LH001" => LostReason::StaleToken {
                token,
                mark_token: limit,
                mark_sequence: 0,
                is_from_database: true,
            },
            "LH003" => LostReason::BelowFloor { token, floor: limit, is_from_database: true },
            _ => return None,
        };
        Some(Self { token, reason })
    }
}
