//! Authenticates clients by the JSON Web Tokens of the issuers in the access file.
//!
//! A token is verified once, and then cached. A thread makes it lapse within a second after its
//! expiry, or after its key or its issuer was removed. So the requests of a stream read no clock.

pub(crate) mod credential;
mod fetch;
mod keys;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use leasehold_access::{BadJwt, BearerHash, Jwt, KeySet, Rules, VerifiedJwt};
use leasehold_api::pb::admin::v1 as pb;
use leasehold_clock::{Clock, MachineClock};
use leasehold_net::Reloadable;
use leasehold_types::Fault;
use parking_lot::Mutex;

use credential::Credential;
use keys::IssuerKeys;

const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Bounds the tokens in the cache, which are about 30,000 of Kubernetes.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// The cache has only the hash of a token's last characters, which are 256 bits of its signature.
/// So it holds no usable token, and the comparison of the rest need not take constant time.
const SECRET_BYTES: usize = 44;

/// The keys of all issuers, and the verified tokens.
#[derive(Debug)]
pub struct Issuers {
    rules: Reloadable<Rules>,
    directory: Option<PathBuf>,
    issuers: Mutex<Vec<Arc<IssuerKeys>>>,
    tokens: Mutex<Tokens>,
}

#[derive(Debug, Default)]
struct Tokens {
    cache: HashMap<BearerHash, Cached>,
    cache_bytes: usize,
    /// The valid tokens that the cache or a call still has.
    valid: Vec<Basis>,
}

#[derive(Debug)]
struct Cached {
    /// The token without its last [`SECRET_BYTES`].
    start: Box<[u8]>,
    expires_ms: u64,
    credential: Arc<Credential>,
}

/// What the validity of a token depends on.
#[derive(Debug)]
struct Basis {
    credential: Weak<Credential>,
    expires_ms: u64,
    issuer: Weak<IssuerKeys>,
    keys: Arc<KeySet>,
    /// The position of the signing key in `keys`.
    key: usize,
}

fn split_secret(token: &[u8]) -> (&[u8], BearerHash) {
    let (start, secret) = token.split_at(token.len().saturating_sub(SECRET_BYTES));
    (start, BearerHash::of(secret))
}

impl Issuers {
    /// Starts to follow the issuers of `rules`. Their keys are saved in `directory`.
    pub(crate) fn start(
        rules: Reloadable<Rules>,
        directory: Option<PathBuf>,
    ) -> io::Result<Arc<Self>> {
        let (issuers, tokens) = Default::default();
        let all = Arc::new(Self { rules, directory, issuers, tokens });
        all.follow_rules()?;
        let weak = Arc::downgrade(&all);
        thread::Builder::new().name("issued tokens".into()).spawn(move || {
            while let ((), Some(all)) = (thread::sleep(SWEEP_INTERVAL), weak.upgrade()) {
                if let Err(error) = all.follow_rules() {
                    tracing::error!(%error, "the thread for the keys of an issuer cannot start");
                }
                all.sweep(MachineClock.wall_clock_ms());
            }
        })?;
        Ok(all)
    }

    /// The credential of a token that was verified before.
    pub(crate) fn cached(&self, token: &[u8]) -> Option<Arc<Credential>> {
        let ((start, hash), now_ms) = (split_secret(token), MachineClock.wall_clock_ms());
        let tokens = self.tokens.lock();
        let cached = tokens.cache.get(&hash).filter(|it| *it.start == *start)?;
        if now_ms >= cached.expires_ms {
            cached.credential.end(Fault::BearerExpired);
        }
        Some(cached.credential.clone())
    }

    /// Verifies a token. An error says why it will never be accepted.
    pub(crate) fn verify(&self, token: &[u8]) -> Result<Arc<Credential>, String> {
        let jwt = Jwt::parse(token).ok_or("the server's access file does not list it")?;
        let (issuers, now_ms) = (self.issuers.lock().clone(), MachineClock.wall_clock_ms());
        let named = format!("{:.200}", jwt.issuer().unwrap_or_default());
        let mut verdict =
            Err(format!("the server's access file does not list its issuer, {named:?}"));
        // Several sections can match, because clusters of Kubernetes often have the same `iss`.
        for keys in &issuers {
            let name = &keys.issuer.name;
            let error = match keys.get() {
                Some(set) if jwt.issuer() != Some(&set.issuer) => continue,
                Some(set) => match jwt.verify(&keys.issuer, &set, now_ms) {
                    Ok(verified) => return Ok(self.remember(token, verified, (keys, set), now_ms)),
                    Err(error) => error,
                },
                None if jwt.check_form(&keys.issuer, now_ms).is_err() => continue,
                None => {
                    verdict = Ok(format!("the server has no keys of the issuer {name} yet"));
                    continue;
                }
            };
            match error {
                BadJwt::Invalid(why) => verdict = verdict.or(Err(why)),
                BadJwt::Early => verdict = Ok(error.to_string()),
                BadJwt::UnknownKey(_) => {
                    keys.demand();
                    verdict = Ok(error.to_string());
                }
            }
        }
        verdict.map(Credential::unverified)
    }

    /// The state of each issuer's keys.
    pub(crate) fn report(&self) -> Vec<pb::IssuerKeys> {
        let now_ms = MachineClock.wall_clock_ms();
        self.issuers.lock().iter().map(|keys| keys.report(now_ms)).collect()
    }

    fn remember(
        &self,
        token: &[u8],
        VerifiedJwt { principal, expires_ms, key }: VerifiedJwt,
        (issuer, keys): (&Arc<IssuerKeys>, Arc<KeySet>),
        now_ms: u64,
    ) -> Arc<Credential> {
        let (credential, (start, hash)) = (Credential::new(principal), split_secret(token));
        if now_ms >= expires_ms {
            credential.end(Fault::BearerExpired);
        }
        let Tokens { cache, cache_bytes, valid } = &mut *self.tokens.lock();
        if *cache_bytes > CACHE_BYTES_MAX {
            // The order of the map is random, so this evicts a random half.
            let mut keeps = false;
            cache.retain(|_, _| {
                keeps = !keeps;
                keeps
            });
            *cache_bytes = cache.values().map(|it| it.start.len()).sum();
        }
        *cache_bytes += start.len();
        let cached = Cached { start: start.into(), expires_ms, credential: credential.clone() };
        cache.insert(hash, cached);
        let (weak, issuer) = (Arc::downgrade(&credential), Arc::downgrade(issuer));
        valid.push(Basis { credential: weak, expires_ms, issuer, keys, key });
        credential
    }

    fn follow_rules(&self) -> io::Result<()> {
        let (rules, old) = (self.rules.get(), self.issuers.lock().clone());
        let new = rules.issuers().iter().map(|issuer| {
            let known = old.iter().find(|keys| keys.issuer == *issuer).cloned();
            known.map_or_else(|| IssuerKeys::start(issuer.clone(), self.directory.as_deref()), Ok)
        });
        let new = new.collect::<io::Result<_>>()?;
        *self.issuers.lock() = new;
        Ok(())
    }

    /// Makes the tokens lapse that are no longer valid, and removes them from the cache.
    fn sweep(&self, now_ms: u64) {
        let issuers = self.issuers.lock().clone();
        let Tokens { cache, cache_bytes, valid } = &mut *self.tokens.lock();
        let current = Vec::from_iter(issuers.iter().map(|it| (Arc::as_ptr(it), it.get())));
        valid.retain(|Basis { credential, expires_ms, issuer, keys, key }| {
            let Some(credential) = credential.upgrade() else { return false };
            let current = current.iter().find(|(it, _)| *it == issuer.as_ptr());
            let is_trusted = current.and_then(|(_, set)| set.as_ref()).is_some_and(|set| {
                Arc::ptr_eq(set, keys)
                    || set.issuer == keys.issuer && set.keys.contains(&keys.keys[*key])
            });
            if now_ms >= *expires_ms {
                credential.end(Fault::BearerExpired);
            } else if !is_trusted {
                let why = "its key was removed, or its issuer's settings have changed".to_owned();
                credential.end(Fault::BearerUnverified { why });
            }
            credential.lapse().is_none()
        });
        cache.retain(|_, cached| cached.credential.lapse().is_none());
        *cache_bytes = cache.values().map(|it| it.start.len()).sum();
    }
}
