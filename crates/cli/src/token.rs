//! Parses the fencing tokens in `--token` and LEASEHOLD_TOKEN.

use leasehold_client::internal::token_from_text;
use leasehold_types::FencingToken;

/// The error does not quote the text, because users mistake the option for the bearer token.
pub(crate) fn parse_token(text: &str) -> Result<FencingToken, String> {
    token_from_text(text).ok_or_else(|| {
        format!("must be decimal digits, from 1 to {}, as `acquire` prints them", u64::MAX)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_trimmed_and_has_only_decimal_digits() {
        for text in ["7", "007", " 7\r\n", "\u{feff}7\u{a0}"] {
            assert_eq!(parse_token(text).map(FencingToken::get), Ok(7), "{text:?}");
        }
        for text in ["", "0", "+7", "-7", "7 7", "7.0", "0x7", "1_000", "18446744073709551616"] {
            assert!(parse_token(text).is_err(), "{text:?}");
        }
    }
}
