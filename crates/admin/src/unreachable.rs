//! Explains to an operator why a server does not respond.

use std::io;

use leasehold_api::{could_not_connect, status_text};
use leasehold_net::{CertificateFlaw, TlsRejection, describe_slow_lookup};
use leasehold_types::Address;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError};
use tonic::Status;

use crate::error::Error;
use crate::handle::{Admin, strip_scheme};

type Cause<'a> = &'a (dyn std::error::Error + 'static);

pub(crate) const NO_ANSWER: &str = "no answer";
/// The remedy for a bad certificate.
pub(crate) const RENEW: &str =
    "replace the certificate and its key. A running process reloads them, so no restart is needed";
pub(crate) const EXPIRED: Error =
    Error::Tls { problem: "the server's certificate in [tls] has expired", remedy: RENEW };

/// Describes the DNS lookup of this address, if it is slow.
pub(crate) fn slow_lookup(address: &str) -> Option<String> {
    describe_slow_lookup(&Address::new("address", strip_scheme(address)).ok()?)
}

/// The error for an address that has not responded in time. Mentions a slow DNS lookup.
pub(crate) fn timeout_error(address: &str) -> Error {
    let slowness = slow_lookup(address);
    Error::NoAnswer(slowness.map_or_else(|| NO_ANSWER.into(), |it| format!("{NO_ANSWER}: {it}")))
}

impl Admin {
    /// The error for a call that has failed: its innermost cause, and what to do about it.
    pub(crate) fn explain(&self, status: &Status) -> Error {
        if let Some(lapse) = Some(Error::from(status.clone())).filter(Error::is_lapse) {
            return lapse;
        }
        let causes = || std::iter::successors(Some(status as Cause<'_>), |cause| cause.source());
        let innermost = causes().last().filter(|_| could_not_connect(status));
        let io_kind = innermost.and_then(|it| it.downcast_ref()).map(io::Error::kind);
        let text = match io_kind {
            Some(io::ErrorKind::ConnectionRefused) => "connection refused".to_owned(),
            Some(io::ErrorKind::TimedOut) => NO_ANSWER.to_owned(),
            _ => innermost.map_or_else(|| status_text(status), ToString::to_string),
        };
        causes().find_map(tls_error).unwrap_or(Error::NoAnswer(text))
    }
}

fn tls_error(cause: Cause<'_>) -> Option<Error> {
    use CertificateError as Bad;
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};
    let found = |problem, remedy| Some(Error::Tls { problem, remedy });
    if let Some(&rejection) = cause.downcast_ref::<TlsRejection>() {
        return found(rejection.problem(), remedy_for(rejection));
    }
    if let Some(flaw) = cause.downcast_ref::<CertificateFlaw>() {
        return found(flaw.problem, flaw.remedy);
    }
    let error = cause.downcast_ref::<io::Error>()?;
    match error.get_ref()?.downcast_ref() {
        Some(InvalidCertificate(Bad::UnknownIssuer | Bad::BadSignature)) => found(
            "the server's certificate is from another CA",
            "correct --ca, or give the server a certificate from that CA",
        ),
        Some(InvalidCertificate(Bad::NotValidForName | Bad::NotValidForNameContext { .. })) => {
            found(
                "the server's certificate is not valid for this address",
                "use an address listed in the certificate, or give the server a certificate for \
                 this address",
            )
        }
        Some(InvalidCertificate(Bad::Expired | Bad::ExpiredContext { .. })) => Some(EXPIRED),
        Some(InvalidCertificate(Bad::NotValidYet | Bad::NotValidYetContext { .. })) => found(
            "the server's certificate is not valid yet",
            "correct the clock of this machine, or give the server a valid certificate",
        ),
        Some(InvalidMessage(_) | AlertReceived(AlertDescription::UnexpectedMessage)) => {
            found("the server does not use TLS", "omit --ca")
        }
        _ => None,
    }
}

/// The library's own remedies name only the variables, because it has no flags.
const fn remedy_for(rejection: TlsRejection) -> &'static str {
    match rejection {
        TlsRejection::PlainText => "pass --ca, or set LEASEHOLD_CA",
        TlsRejection::Http1 => {
            "pass --ca or set LEASEHOLD_CA, enable HTTP/2 on the proxy, or check the port"
        }
        TlsRejection::NoCertificate => {
            "pass --cert and --key, or set LEASEHOLD_CERT and LEASEHOLD_KEY"
        }
        TlsRejection::UntrustedCertificate => {
            "use a certificate from the server's `tls.ca` in --cert and --key, or in \
             LEASEHOLD_CERT and LEASEHOLD_KEY"
        }
        TlsRejection::UnsuitableCertificate => {
            "use a certificate with CA:FALSE and clientAuth in --cert, or in LEASEHOLD_CERT"
        }
        TlsRejection::ExpiredCertificate => {
            "replace the files in --cert and --key, or in LEASEHOLD_CERT and LEASEHOLD_KEY"
        }
    }
}
