//! Keeps a server's certificate in use when its successor would lock clients out.
//!
//! Both checks compare the new certificate with the old one, because a server does not know what
//! its clients trust. So a deliberate change of this kind needs a restart.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use webpki::KeyUsage;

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
