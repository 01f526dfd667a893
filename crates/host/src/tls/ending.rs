//! Remembers the certificates of clients that expire soon.

use std::collections::VecDeque;
use std::sync::Arc;

use leasehold_access::Principal;
use leasehold_api::pb::admin::v1::Certificate;
use leasehold_net::dates_of;
use parking_lot::Mutex;
use rustls_pki_types::{CertificateDer, UnixTime};

/// The clients whose last connection had a certificate in the last fifth of its life. Clones share
/// the list.
#[derive(Clone, Debug, Default)]
pub struct EndingCertificates(Arc<Mutex<VecDeque<Certificate>>>);

impl EndingCertificates {
    const CLIENTS_MAX: usize = 64;
    /// A certificate stays in the list after its end, because its client cannot connect any more.
    const KEPT_MS: u64 = 3_600_000;

    pub(crate) fn note(&self, client: &Principal, der: &CertificateDer<'_>) {
        let Some(new) = dates_of(client.to_string(), der) else { return };
        let mut all = self.0.lock();
        all.retain(|old| old.file != new.file);
        if new.left_ratio(UnixTime::now().as_secs() * 1_000) < 0.2 {
            all.push_front(new);
            all.truncate(Self::CLIENTS_MAX);
        }
    }

    /// The field `file` of each certificate is its principal.
    pub fn list(&self, now_ms: u64) -> Vec<Certificate> {
        self.0.lock().iter().filter(|it| it.end_ms + Self::KEPT_MS > now_ms).cloned().collect()
    }
}
