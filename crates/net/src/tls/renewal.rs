//! Keeps a server's certificate in use when its successor would lock clients out.
//!
//! The checks compare the new certificate with the old one, because a server does not know what
//! its clients trust. So a deliberate change of this kind needs a restart.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use webpki::{EndEntityCert, Error, KeyUsage};

use crate::tls::certificates::CertificatesInUse;
use crate::tls::dates::date_error;

/// A client chooses the name, and a wildcard certificate is valid for any number of them.
const NAMES_MAX: usize = 256;

/// The host names and IP addresses at which clients reach a port. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct HostsInUse(Arc<Mutex<BTreeSet<String>>>);

impl HostsInUse {
    /// Adds a host, if `certificates` are valid for it.
    pub fn add(&self, host: &str, certificates: &CertificatesInUse) {
        let mut all = self.0.lock();
        if all.len() < NAMES_MAX && !all.contains(host) && certificates.is_valid_for(host) {
            all.insert(host.to_owned());
        }
    }
}

/// Refuses a server's new certificate if it lacks a host in use, or if the other side would no
/// longer accept its chain. `usage` is the role in which this side presents the certificate.
pub(crate) fn check_renewal(
    [old, new]: [&CertificatesInUse; 2],
    hosts: &HostsInUse,
    usage: KeyUsage,
) -> Result<(), String> {
    // Nothing may delay the removal of a CA. An expired certificate already locks all clients out.
    if old.chain == new.chain || old.split_chain().is_none_or(|(own, _)| date_error(own).is_some())
    {
        return Ok(());
    }
    check_usage([old, new], usage)?;
    let hosts = hosts.0.lock().clone();
    let is_lost = |host: &String| old.is_valid_for(host) && !new.is_valid_for(host);
    let lost = Vec::from_iter(hosts.into_iter().filter(is_lost)).join(", ");
    let problem = match (old.verify(usage), new.verify(usage)) {
        _ if !lost.is_empty() => &format!(
            "the new certificate is not valid for {lost}, which clients use; issue it with all hosts"
        ),
        (_, Err(_)) if has_lost_an_intermediate(old, new) => {
            "the new chain lacks an intermediate certificate that the old one has; append it"
        }
        (Ok(()), Err(_)) => {
            "the CA file verifies the old certificate, but not the new one; install the whole \
             chain, from a CA in that file"
        }
        _ => return Ok(()),
    };
    Err(format!("{problem}, or restart this server if the change is intended"))
}

/// Refuses a new certificate that no CA could make valid for `usage`, unless the old one is the same.
pub(crate) fn check_usage(both: [&CertificatesInUse; 2], usage: KeyUsage) -> Result<(), String> {
    // webpki checks a certificate's own properties before it looks for the issuer.
    let problem = |certificates: &CertificatesInUse| match certificates.verify(usage) {
        Err(Error::CaUsedAsEndEntity) => Some("is marked as a CA; issue it with CA:FALSE"),
        Err(Error::RequiredEkuNotFoundContext(_)) => Some(
            "lacks an extendedKeyUsage; a server needs serverAuth, a client needs clientAuth, \
             and a peer needs both",
        ),
        _ => None,
    };
    match both.map(problem) {
        [None, Some(problem)] => Err(format!("the new certificate {problem}")),
        _ => Ok(()),
    }
}

/// Whether the new chain ends below an intermediate certificate of the old chain.
fn has_lost_an_intermediate(old: &CertificatesInUse, new: &CertificatesInUse) -> bool {
    let last = new.chain.as_ref().and_then(|(_, chain)| chain.last());
    let Some(last) = last.and_then(|it| EndEntityCert::try_from(it).ok()) else { return false };
    let intermediates = old.split_chain().into_iter().flat_map(|(_, rest)| rest);
    intermediates
        .filter_map(|it| EndEntityCert::try_from(it).ok())
        .any(|it| it.subject() == last.issuer() && it.subject() != it.issuer())
}
