//! Reads the dates of certificates, and keeps a valid certificate in use when its successor is
//! expired or not yet valid.
//!
//! Files that are invalid themselves are always replaced, because the clock may be wrong.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use leasehold_access::CertificateFields;
use leasehold_api::pb::admin::v1::Certificate;
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::CertificateError;

use super::config::certificates_from_pem;

/// Checks that `now` is between the dates of a certificate.
pub fn check_validity(
    fields: &CertificateFields<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let now = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(now.as_secs()));
    let now = now.to_string().replace(['-', 'T', ':'], "");
    if now < fields.not_before {
        return Err(CertificateError::NotValidYet);
    }
    if now > fields.not_after { Err(CertificateError::Expired) } else { Ok(()) }
}

/// For each certificate in a file, the error if it is not valid now. Damage is reported elsewhere.
fn errors(pem: &[u8]) -> impl Iterator<Item = Option<String>> {
    certificates_from_pem(pem).into_iter().flatten().map(|der: CertificateDer<'_>| {
        let fields = CertificateFields::read(&der)?;
        check_validity(&fields, UnixTime::now()).err()?;
        Some(format!(
            "a new certificate is expired or not yet valid: its dates are {} to {}; install one \
             that is valid now, or correct the clock",
            fields.not_before, fields.not_after
        ))
    })
}

/// Refuses a chain whose first invalid certificate comes earlier than in the old chain.
pub(crate) fn keep_valid_chain(old: &[u8], new: &[u8]) -> Result<(), String> {
    let valid = errors(old).position(|error| error.is_some()).unwrap_or(usize::MAX);
    errors(new).take(valid).flatten().next().map_or(Ok(()), Err)
}

/// Refuses a PEM file without a valid CA, if the old file has one.
pub fn keep_valid_ca(old: &[u8], new: &[u8]) -> Result<(), String> {
    let error = |pem| errors(pem).reduce(Option::and).flatten();
    error(new).filter(|_| error(old).is_none()).map_or(Ok(()), Err)
}

/// The dates of a certificate, under the name `file`. `None` if it is damaged.
pub fn dates_of(file: String, der: &CertificateDer<'_>) -> Option<Certificate> {
    let unix_ms = |date: &str| {
        let [year, month, day, hour, minute, second] =
            [0..4, 4..6, 6..8, 8..10, 10..12, 12..14].map(|range| date.get(range).unwrap_or(""));
        let time = format!("{year}-{month}-{day}T{hour}:{minute}:{second}Z");
        // Only a date before 1970 fails.
        let time = humantime::parse_rfc3339(&time).unwrap_or(UNIX_EPOCH);
        time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
    };
    let CertificateFields { not_before, not_after, .. } = CertificateFields::read(der)?;
    let (begin_ms, end_ms) = (unix_ms(&not_before), unix_ms(&not_after));
    Some(Certificate { file, begin_ms, end_ms, ..Default::default() })
}

/// The dates of each certificate in a PEM file, from the first one to end to the last one.
pub(crate) fn dates_in(file: &Path, pem: &[u8]) -> Vec<Certificate> {
    let all = certificates_from_pem(pem).into_iter().flatten();
    let mut dates: Vec<_> =
        all.filter_map(|der| dates_of(file.display().to_string(), &der)).collect();
    dates.sort_by_key(|it| it.end_ms);
    dates
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One certificate for each letter: valid, expired or future.
    fn pem(letters: &str) -> Vec<u8> {
        let one = |letter| {
            let mut params = rcgen::CertificateParams::default();
            match letter {
                'e' => params.not_after = rcgen::date_time_ymd(2020, 1, 1),
                'f' => params.not_before = rcgen::date_time_ymd(4000, 1, 1),
                _ => {}
            }
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
        };
        letters.chars().map(one).collect::<String>().into_bytes()
    }

    #[test]
    fn a_certificate_that_is_expired_or_not_yet_valid_replaces_no_valid_one() {
        for (old, new, as_chain, as_ca) in [
            ("v", "vv", true, true),
            ("v", "e", false, false),
            ("v", "f", false, false),
            ("v", "ve", false, true),
            ("ve", "ve", true, true),
            ("ve", "ef", false, false),
            ("e", "v", true, true),
            ("f", "f", true, true),
        ] {
            let (story, old, new) = ((old, new), pem(old), pem(new));
            assert_eq!(keep_valid_chain(&old, &new).is_ok(), as_chain, "{story:?}");
            assert_eq!(keep_valid_ca(&old, &new).is_ok(), as_ca, "{story:?}");
        }
    }
}
