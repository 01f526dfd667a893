//! Explains to an operator why a server does not respond.

use std::io;

use leasehold_api::{could_not_connect, status_text};
use leasehold_net::describe_slow_lookup;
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
        let causes = || std::iter::successors(Some(status as Cause<'_>), |cause| cause.source());
        let innermost = causes().last().filter(|_| could_not_connect(status));
        let io_kind = innermost.and_then(|it| it.downcast_ref()).map(io::Error::kind);
        let text = match io_kind {
            Some(io::ErrorKind::ConnectionRefused) => "connection refused".to_owned(),
            Some(io::ErrorKind::TimedOut) => NO_ANSWER.to_owned(),
            _ => innermost.map_or_else(|| status_text(status), ToString::to_string),
        };
        let is_encrypted = self.config.connector.is_encrypted();
        causes().find_map(|cause| tls_error(cause, is_encrypted)).unwrap_or(Error::NoAnswer(text))
    }
}

fn tls_error(cause: Cause<'_>, is_encrypted: bool) -> Option<Error> {
    use CertificateError as Bad;
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};
    let found = |problem, remedy| Some(Error::Tls { problem, remedy });
    if !is_encrypted {
        // HTTP/2 reads the server's TLS alert as the header of a huge frame.
        let is_alert = cause.downcast_ref::<h2::Error>()?.reason()? == h2::Reason::FRAME_SIZE_ERROR;
        return found("the server seems to use TLS", "pass --ca").filter(|_| is_alert);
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
        // The TLS alert for a bad client certificate arrives after the handshake. So it passes
        // through the HTTP/2 layer, which keeps only the `io::ErrorKind`.
        Some(AlertReceived(_)) | None if error.kind() == io::ErrorKind::InvalidData => {
            found("the server requires a valid client certificate", "pass --cert and --key")
        }
        _ => None,
    }
}
