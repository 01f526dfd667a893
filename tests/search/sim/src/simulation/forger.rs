//! A client that presents tokens which its leases do not entitle it to. It runs while the faults
//! last, and F4 checks the answers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leasehold_client::internal::Random;
use leasehold_client::{Client, Error, Mutation, StoreClient};
use leasehold_testkit::clients::RACED;
use leasehold_types::{FencingToken, GrantProof};

use super::calls::SimConnector;
use super::client::{RunPhase, lease_client, store_client, store_client_at};
use super::event::{EventSender, SimEvent};
use super::fault_free::clocks;
use super::network::Host;
use super::plan::Rollback;
use super::process::{self, true_time};
use super::random::{self, SeededRandom};
use super::world::World;

const CLIENT: u64 = 800;
const TTL: Duration = Duration::from_secs(1);
/// The distance from a real token to one that no cluster reaches.
const TOO_FAR: u64 = 1 << 56;

/// What is wrong with a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Forgery {
    TooLarge,
    /// The token of a live lease is presented for another resource.
    OtherResource,
    /// The token of a live shared lease is presented in a write.
    SharedWrite,
    /// The token is real, but its lease was released by this time.
    Released {
        at: Duration,
    },
}

/// One request of the forger.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) forgery: Forgery,
    pub(crate) has_proof: bool,
    pub(crate) host: Host,
    pub(crate) invoked: Duration,
}

/// A name and a token, with or without a proof.
#[derive(Clone, Copy)]
struct Presented(&'static str, FencingToken, Option<GrantProof>);

struct Forger {
    leases: Client,
    store: StoreClient,
    clone: StoreClient,
    rng: fastrand::Rng,
    reporter: EventSender,
    progress: Arc<RunPhase>,
    released: Vec<(Presented, Duration)>,
    sequence: u64,
}

impl World {
    pub(super) fn start_forger(&self) {
        let connector = SimConnector { network: self.network.clone(), from: Host::Client(CLIENT) };
        let mut rng = random::stream(self.plan.seed, "forger");
        let ids: Arc<dyn Random> = Arc::new(SeededRandom::new(rng.fork()));
        let (nodes, reporter) = (self.plan.nodes, self.reporter.clone());
        let (pid, progress) = (process::new_process(), self.progress.clone());
        let pause_ms = if self.plan.rollback == Some(Rollback::Store) { 600 } else { 4_000 };
        process::spawn_in(pid, async move {
            let name = format!("client-{CLIENT}x1");
            let mut forger = Forger {
                leases: lease_client(&name, nodes, &connector, &clocks(), &ids),
                store: store_client(&connector, &ids),
                clone: store_client_at("clone:1", &connector, &ids),
                rng,
                reporter,
                progress,
                released: Vec::new(),
                sequence: 0,
            };
            loop {
                process::sleep(Duration::from_millis(forger.rng.u64(..pause_ms))).await;
                forger.forge_under_a_lease().await;
            }
        });
        let progress = self.progress.clone();
        process::spawn_in(process::WORLD, async move {
            while !progress.faults_are_over.load(Ordering::Relaxed) {
                process::sleep(Duration::from_millis(100)).await;
            }
            process::kill(pid);
        });
    }
}

impl Forger {
    async fn forge_under_a_lease(&mut self) {
        let is_shared = self.rng.u8(..3) == 0;
        // With several names, a released token is not always fenced off by its successor.
        let name = ["forged/a", "forged/b", "forged/c"][self.rng.usize(..3)];
        let name = if is_shared { "forged/shared" } else { name };
        let acquire = self.leases.acquire(name).ttl(TTL);
        let Ok(lease) = if is_shared { acquire.shared() } else { acquire }.await else { return };
        let (token, real) = (lease.token(), Presented(name, lease.token(), lease.proof()));
        let has_clone = self.progress.has_clone.load(Ordering::Relaxed);
        let host = if has_clone && self.rng.u8(..4) > 0 { Host::StoreClone } else { Host::Store };
        // A proper use first, so that the store remembers an answer, and a clone has a change.
        let proof = real.2.filter(|_| self.rng.bool());
        _ = self.present(host, Presented(name, token, proof), !is_shared).await;
        let made_up = GrantProof::from_bytes(std::array::from_fn(|_| self.rng.u8(..)));
        let proof = [None, None, real.2, Some(made_up)][self.rng.usize(..4)];
        let (forgery, presented) = if is_shared {
            (Forgery::SharedWrite, Presented(name, token, proof))
        } else if self.rng.bool() {
            let too_large = FencingToken::new(token.get() + TOO_FAR).expect("not 0");
            let name = [name, RACED][self.rng.usize(..2)];
            (Forgery::TooLarge, Presented(name, too_large, proof))
        } else {
            let name = ["forged/other", RACED][self.rng.usize(..2)];
            (Forgery::OtherResource, Presented(name, token, proof))
        };
        self.attempt(host, forgery, presented).await;
        if let Some((old, at)) = self.released.iter().nth_back(self.rng.usize(..4)).copied() {
            self.attempt(host, Forgery::Released { at }, old).await;
        }
        // A later reader can keep a shared token alive.
        if lease.release().await.is_ok() && !is_shared {
            self.released.push((real, true_time()));
        }
    }

    async fn attempt(&mut self, host: Host, forgery: Forgery, presented: Presented) {
        let has_proof = presented.2.is_some();
        let attempt = Attempt { forgery, has_proof, host, invoked: true_time() };
        let is_write = forgery == Forgery::SharedWrite || self.rng.bool();
        let is_accepted = match self.present(host, presented, is_write).await {
            Ok(()) => true,
            Err(error) if ["STALE_TOKEN", "BAD_PROOF"].contains(&error.reason()) => false,
            // The store has not judged the token.
            Err(_) => return,
        };
        self.reporter.emit(SimEvent::Forged { attempt, is_accepted });
    }

    async fn present(
        &mut self,
        host: Host,
        Presented(name, token, proof): Presented,
        is_write: bool,
    ) -> Result<(), Error> {
        let store = if host == Host::Store { &self.store } else { &self.clone }.with_proof(proof);
        if !is_write {
            return store.get(name, "forged", Some(token)).await.map(drop);
        }
        self.sequence += 1;
        let mutations = vec![Mutation::put("forged", "x")];
        store.write_with(name, token, self.sequence, mutations).await.map(drop)
    }
}
