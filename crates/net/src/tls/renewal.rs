//! Keeps a server's certificate in use when its successor would lock clients out.
//!
//! Both checks compare the new certificate with the old one, because a server does not know what
//! its clients trust. So a deliberate change of this kind needs a restart.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::tls::config::{CertificatesInUse, provider};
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

impl CertificatesInUse {
    /// Whether this side's certificate names the host.
    #[must_use]
    pub fn is_valid_for(&self, host: &str) -> bool {
        let own = self.split_chain().and_then(|(own, _)| EndEntityCert::try_from(own).ok());
        let both = own.zip(ServerName::try_from(host).ok());
        both.is_some_and(|(own, name)| own.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// This side's certificate, and its intermediate certificates.
    fn split_chain(&self) -> Option<(&CertificateDer<'_>, &[CertificateDer<'_>])> {
        self.chain.as_ref()?.1.split_first()
    }

    /// Verifies the chain as the other side would, if it had the same CAs.
    ///
    /// # Errors
    /// The reason why the other side would refuse it.
    pub fn verify(&self, usage: KeyUsage) -> Result<(), webpki::Error> {
        let (own, intermediates) = self.split_chain().ok_or(webpki::Error::UnknownIssuer)?;
        let cas = self.ca.iter().flat_map(|(_, all)| all).map(webpki::anchor_from_trusted_cert);
        let (cas, own) = (cas.collect::<Result<Vec<_>, _>>()?, EndEntityCert::try_from(own)?);
        let (algorithms, now) = (provider().signature_verification_algorithms.all, UnixTime::now());
        own.verify_for_usage(algorithms, &cas, intermediates, now, usage, None, None).map(drop)
    }
}

/// Refuses new files that lack a host in use, or whose CAs no longer vouch for the certificate.
/// `usage` is the role in which this side presents the certificate.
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
    let hosts = hosts.0.lock().clone();
    let is_lost = |host: &String| old.is_valid_for(host) && !new.is_valid_for(host);
    let lost = Vec::from_iter(hosts.into_iter().filter(is_lost)).join(", ");
    let problem = match (old.verify(usage), new.verify(usage)) {
        _ if !lost.is_empty() => format!(
            "the new certificate is not valid for {lost}, which clients use; issue it with all hosts"
        ),
        (Ok(()), Err(error)) => format!(
            "the CA file no longer verifies the certificate ({error}); install the whole chain, \
             for the same usage and from a CA in that file"
        ),
        _ => return Ok(()),
    };
    Err(format!("{problem}, or restart this server if the change is intended"))
}
