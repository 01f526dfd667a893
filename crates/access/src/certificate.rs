//! The fields of an X.509 certificate that rustls does not expose.

use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate};

/// Fields of an X.509 certificate of any version. The certificate is not verified.
#[derive(Debug)]
pub struct CertificateFields<'a> {
    /// The start of the certificate's validity period, as Unix time.
    pub begin_ms: u64,
    /// The end of the certificate's validity period, as Unix time.
    pub end_ms: u64,
    /// The common name, if the certificate has no URI and no DNS name.
    pub common_name: Option<String>,
    /// The public key, as a `SubjectPublicKeyInfo` in DER.
    pub key: &'a [u8],
}

impl<'a> CertificateFields<'a> {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    pub fn read(der: &'a [u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let unix_ms = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0) * 1_000;
        Some(Self {
            begin_ms: unix_ms(certificate.validity.not_before),
            end_ms: unix_ms(certificate.validity.not_after),
            common_name: common_name(&certificate),
            key: certificate.subject_pki.raw,
        })
    }
}

/// Does not fall back to the common name if an alternative name is invalid, because many CAs check
/// only the alternative names.
fn common_name(certificate: &X509Certificate<'_>) -> Option<String> {
    use GeneralName::{DNSName, Invalid, URI};
    let extension = certificate.subject_alternative_name().ok()?;
    let mut others = extension.iter().flat_map(|it| &it.value.general_names);
    if others.any(|name| matches!(name, URI(_) | DNSName(_) | Invalid(..))) {
        return None;
    }
    certificate.subject.iter_common_name().find_map(|name| name.as_str().ok()).map(str::to_owned)
}
