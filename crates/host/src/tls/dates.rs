//! Certificate validity periods, for expiry warnings.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use leasehold_access::{CertificateFields, Principal};
use leasehold_api::pb::admin::v1::Certificate;
use leasehold_net::CertificatesInUse;
use parking_lot::Mutex;
use rustls_pki_types::{CertificateDer, UnixTime};

/// The validity period of the local certificate chain, if any, followed by that of the CA.
pub fn certificate_dates(in_use: &CertificatesInUse) -> Vec<Certificate> {
    let dates = |(file, all): &(PathBuf, Vec<_>)| -> Vec<_> {
        all.iter().filter_map(|der| dates_of(file.display().to_string(), der)).collect()
    };
    // A chain expires as soon as any of its certificates does, but one valid CA is enough.
    let of_chain = in_use.chain.iter().flat_map(dates).min_by_key(|it| it.end_ms);
    let of_ca = in_use.ca.iter().flat_map(dates).max_by_key(|it| it.end_ms);
    of_chain.into_iter().chain(of_ca).collect()
}

fn dates_of(file: String, der: &CertificateDer<'_>) -> Option<Certificate> {
    let CertificateFields { begin_ms, end_ms, .. } = CertificateFields::read(der)?;
    Some(Certificate { file, begin_ms, end_ms, ..Default::default() })
}

/// The clients whose last connection had a certificate in the last fifth of its lifetime. Clones
/// share the list.
#[derive(Clone, Debug, Default)]
pub struct ExpiringCertificates(Arc<Mutex<VecDeque<Certificate>>>);

impl ExpiringCertificates {
    const CLIENTS_MAX: usize = 64;
    /// How long an expired certificate stays listed. Its client can no longer connect to refresh
    /// the entry.
    const RETENTION_MS: u64 = 3_600_000;

    pub(crate) fn note(&self, client: &Principal, der: &CertificateDer<'_>) {
        let Some(new) = dates_of(client.to_string(), der) else { return };
        let mut all = self.0.lock();
        all.retain(|old| old.file != new.file);
        if new.remaining_lifetime_ratio(UnixTime::now().as_secs() * 1_000) < 0.2 {
            all.push_front(new);
            all.truncate(Self::CLIENTS_MAX);
        }
    }

    /// Lists the expiring certificates. The `file` field contains the client's principal.
    pub fn list(&self, now_ms: u64) -> Vec<Certificate> {
        self.0.lock().iter().filter(|it| it.end_ms + Self::RETENTION_MS > now_ms).cloned().collect()
    }
}
