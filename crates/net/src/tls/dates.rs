//! Keeps a valid certificate in use when its successor is expired or not yet valid.
//!
//! If the current certificate is also invalid, it is always replaced, because the clock may be
//! wrong.

use std::time::{Duration, UNIX_EPOCH};

use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage};

use crate::tls::pem::certificates_from_pem;

/// For each certificate in a file, the error if it is not valid now. Parse errors are reported
/// elsewhere.
fn errors(pem: &[u8]) -> impl Iterator<Item = Option<String>> {
    certificates_from_pem(pem).into_iter().flatten().map(|der| date_error(&der))
}

/// Checks the validity period by verifying the certificate without a CA. Verification always fails,
/// but webpki reports date errors first. This avoids a second X.509 parser in the client.
pub(crate) fn date_error(der: &CertificateDer<'_>) -> Option<String> {
    let date = |time: UnixTime| {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.as_secs()))
    };
    let certificate = EndEntityCert::try_from(der).ok()?;
    let (now, usage) = (UnixTime::now(), KeyUsage::client_auth());
    let problem = match certificate.verify_for_usage(&[], &[], &[], now, usage, None, None).err()? {
        Error::CertExpired { not_after, .. } => format!("expired at {}", date(not_after)),
        Error::CertNotValidYet { not_before, .. } => {
            format!("is not valid before {}", date(not_before))
        }
        Error::InvalidCertValidity => "has an expiry date before its start date".to_owned(),
        _ => return None,
    };
    Some(format!(
        "a new certificate {problem}; install one that is valid now, or correct the clock"
    ))
}

/// Refuses a chain whose first invalid certificate comes earlier than in the old chain.
pub(crate) fn check_chain_replacement(old: &[u8], new: &[u8]) -> Result<(), String> {
    let valid = errors(old).position(|error| error.is_some()).unwrap_or(usize::MAX);
    errors(new).take(valid).flatten().next().map_or(Ok(()), Err)
}

/// Refuses a PEM file without a valid CA, if the old file has one.
pub fn check_ca_replacement(old: &[u8], new: &[u8]) -> Result<(), String> {
    let error = |pem| errors(pem).reduce(Option::and).flatten();
    error(new).filter(|_| error(old).is_none()).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One certificate for each letter: valid, expired, future, or an expired CA.
    fn pem(letters: &str) -> Vec<u8> {
        let one = |letter| {
            let mut params = rcgen::CertificateParams::default();
            match letter {
                'e' | 'c' => params.not_after = rcgen::date_time_ymd(2020, 1, 1),
                'f' => params.not_before = rcgen::date_time_ymd(4000, 1, 1),
                _ => {}
            }
            if letter == 'c' {
                params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            }
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
        };
        letters.chars().map(one).collect::<String>().into_bytes()
    }

    #[test]
    fn an_expired_or_not_yet_valid_certificate_does_not_replace_a_valid_one() {
        for (old, new, as_chain, as_ca) in [
            ("v", "vv", true, true),
            ("v", "e", false, false),
            ("v", "c", false, false),
            ("v", "f", false, false),
            ("v", "ve", false, true),
            ("ve", "ve", true, true),
            ("ve", "ef", false, false),
            ("e", "v", true, true),
            ("f", "f", true, true),
        ] {
            let (case, old, new) = ((old, new), pem(old), pem(new));
            assert_eq!(check_chain_replacement(&old, &new).is_ok(), as_chain, "{case:?}");
            assert_eq!(check_ca_replacement(&old, &new).is_ok(), as_ca, "{case:?}");
        }
        let refusal = check_chain_replacement(&pem("v"), &pem("e")).unwrap_err();
        assert!(refusal.contains("expired at 2020-01-01T00:00:00Z"), "{refusal}");
    }
}
