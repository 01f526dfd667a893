//! Keeps the keys of one issuer current. It keeps the last ones during an outage, also across a
//! restart.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use leasehold_access::{Issuer, KeySet, KeySource};
use leasehold_api::pb::admin::v1 as pb;
use leasehold_clock::{Clock, MachineClock};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::fetch::{Published, fetch};

const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The least time between two fetches that tokens have caused, and the longest backoff.
const DEMAND_INTERVAL: Duration = Duration::from_secs(10);
/// The refresh interval for a file, and the first backoff.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);

const NO_USABLE_KEY: &str = "it has no public key for RS256 (2048 bits or more) or ES256";

/// The keys of one issuer. Its thread ends when this is dropped.
#[derive(Debug)]
pub(super) struct IssuerKeys {
    pub(super) issuer: Issuer,
    state: Mutex<State>,
    demand: SyncSender<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The keys, and the Unix time of their fetch in milliseconds.
    keys: Option<(Arc<KeySet>, u64)>,
    error: String,
}

/// The content of the file `issuer-NAME.json` in the data directory.
#[derive(Deserialize, Serialize)]
struct Saved {
    /// The setting `keys`. The file is ignored after that has changed.
    source: String,
    fetched_ms: u64,
    published: Published,
}

/// The setting `keys`. `None` for a file, which needs no copy.
fn remote_source(issuer: &Issuer) -> Option<&str> {
    match &issuer.keys {
        KeySource::Kubernetes => Some("kubernetes"),
        KeySource::Discovery { url, .. } => Some(url),
        KeySource::File { .. } => None,
    }
}

impl IssuerKeys {
    /// Loads the saved keys from `directory`, and starts to fetch new ones.
    pub(super) fn start(issuer: Issuer, directory: Option<&Path>) -> io::Result<Arc<Self>> {
        let directory = directory.filter(|_| remote_source(&issuer).is_some());
        let file = directory.map(|it| it.join(format!("issuer-{}.json", issuer.name)));
        let (demand, demands) = mpsc::sync_channel(1);
        let keys = Arc::new(Self { issuer, state: Mutex::default(), demand });
        if let Some(Err(error)) = file.as_deref().map(|file| keys.load(file)) {
            tracing::warn!(error, issuer = keys.issuer.name, "the saved keys cannot be read");
        }
        let weak = Arc::downgrade(&keys);
        let refresh = move || keep_current(&weak, &demands, file);
        thread::Builder::new().name("issuer keys".into()).spawn(refresh)?;
        Ok(keys)
    }

    /// The current keys. They remain the same `Arc` until they change.
    pub(super) fn get(&self) -> Option<Arc<KeySet>> {
        self.state.lock().keys.as_ref().map(|(keys, _)| keys.clone())
    }

    /// Asks for a fetch soon, because a token has an unknown key.
    pub(super) fn demand(&self) {
        let _is_pending = self.demand.try_send(());
    }

    pub(super) fn report(&self, now_ms: u64) -> pb::IssuerKeys {
        let State { keys, error } = &*self.state.lock();
        let age_ms = keys.as_ref().map(|(_, fetched_ms)| now_ms.saturating_sub(*fetched_ms));
        pb::IssuerKeys { name: self.issuer.name.clone(), age_ms, error: error.clone() }
    }

    fn load(&self, file: &Path) -> Result<(), Box<dyn std::error::Error>> {
        if file.try_exists()? {
            let saved: Saved = serde_json::from_slice(&fs::read(file)?)?;
            if Some(&*saved.source) == remote_source(&self.issuer) {
                self.install(&saved)?;
            }
        }
        Ok(())
    }

    fn install(&self, Saved { published, fetched_ms, .. }: &Saved) -> Result<(), String> {
        let new = KeySet::read(published.issuer.clone(), &published.jwks);
        let new = new.map_err(|why| format!("the key set cannot be used: {why}"))?;
        let keys = self.get().filter(|old| **old == new).unwrap_or_else(|| {
            let (issuer, keys) = (&self.issuer.name, new.keys.len());
            tracing::info!(target: "audit", issuer, keys, "loaded the keys of an issuer");
            Arc::new(new)
        });
        // An empty set replaces the old keys too, because the issuer has withdrawn them.
        let error = if keys.keys.is_empty() { NO_USABLE_KEY } else { "" }.to_owned();
        *self.state.lock() = State { keys: Some((keys, *fetched_ms)), error };
        Ok(())
    }

    /// Returns whether the fetch has succeeded.
    fn refresh(&self, file: Option<&Path>) -> bool {
        let (issuer, source) = (&self.issuer.name, remote_source(&self.issuer).unwrap_or_default());
        let fetched = fetch(&self.issuer.keys).and_then(|published| {
            let fetched_ms = MachineClock.wall_clock_ms();
            let saved = Saved { source: source.to_owned(), fetched_ms, published };
            self.install(&saved).map(|()| saved)
        });
        match &fetched {
            Ok(saved) => {
                if let Some(Err(error)) = file.map(|file| save(file, saved)) {
                    tracing::warn!(%error, issuer, "the keys of an issuer cannot be saved");
                }
            }
            Err(error) => {
                if std::mem::replace(&mut self.state.lock().error, error.clone()) != *error {
                    tracing::warn!(error, issuer, "the keys of an issuer cannot be fetched");
                }
            }
        }
        fetched.is_ok()
    }
}

fn save(path: &Path, saved: &Saved) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let unfinished = path.with_extension("new");
    let mut file = File::create(&unfinished)?;
    file.write_all(&serde_json::to_vec(saved)?)?;
    file.sync_all()?;
    fs::rename(unfinished, path)
}

fn keep_current(keys: &Weak<IssuerKeys>, demands: &Receiver<()>, file: Option<PathBuf>) {
    let (mut backoff, mut next_demand) = (SHORT_INTERVAL, Instant::now());
    while let Some(keys) = keys.upgrade() {
        let (is_fresh, is_remote) =
            (keys.refresh(file.as_deref()), remote_source(&keys.issuer).is_some());
        drop(keys);
        if !is_remote {
            thread::sleep(SHORT_INTERVAL);
        } else if !is_fresh {
            thread::sleep(backoff);
            backoff = DEMAND_INTERVAL.min(2 * backoff);
        } else if demands.recv_timeout(REFRESH_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            thread::sleep(next_demand.saturating_duration_since(Instant::now()));
            (backoff, next_demand) = (SHORT_INTERVAL, Instant::now() + DEMAND_INTERVAL);
        }
        // The next fetch serves the demands so far.
        demands.try_iter().for_each(drop);
    }
}
