//! Explains to an operator why a server gives no answer.

use std::io;

use leasehold_api::{could_not_connect, status_text};
use leasehold_net::slow_look_up;
use leasehold_types::Address;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError};
use tonic::Status;

use crate::error::Error;
use crate::handle::{Admin, bare};

type Cause<'a> = &'a (dyn std::error::Error + 'static);

pub(crate) const NO_ANSWER: &str = "no answer";

/// The error for an address that has not answered in time. Names a slow look-up.
pub(crate) fn silence(address: &str) -> Error {
    let slowness = Address::new("address", bare(address)).ok().and_then(|it| slow_look_up(&it));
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
        let advice = causes().find_map(|cause| tls_advice(cause, is_encrypted));
        Error::NoAnswer(advice.map(|advice| format!("{advice} ({text})")).unwrap_or(text))
    }
}

fn tls_advice(cause: Cause<'_>, is_encrypted: bool) -> Option<&'static str> {
    use CertificateError::{NotValidForName, NotValidForNameContext, UnknownIssuer};
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};
    if !is_encrypted {
        // HTTP/2 reads the server's TLS alert as the head of a huge frame.
        let is_alert = cause.downcast_ref::<h2::Error>()?.reason()? == h2::Reason::FRAME_SIZE_ERROR;
        return is_alert.then_some("the server seems to use TLS: pass --ca");
    }
    let error = cause.downcast_ref::<io::Error>()?;
    Some(match error.get_ref()?.downcast_ref() {
        Some(InvalidCertificate(UnknownIssuer)) => {
            "the server's certificate is from another CA than --ca"
        }
        Some(InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {
            "the server's certificate does not name this address"
        }
        Some(InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => "the server's certificate has ended: give the server a new one",
        Some(InvalidMessage(_) | AlertReceived(AlertDescription::UnexpectedMessage)) => {
            "the server does not use TLS: leave out --ca"
        }
        Some(AlertReceived(AlertDescription::CertificateRequired)) => {
            "the server asks for a certificate: pass --cert and --key"
        }
        // HTTP/2 keeps only the kind of an error, and the alert for a client's certificate comes
        // after the handshake.
        None if error.kind() == io::ErrorKind::InvalidData => {
            "the server asks for a certificate that it accepts: pass --cert and --key"
        }
        _ => return None,
    })
}
