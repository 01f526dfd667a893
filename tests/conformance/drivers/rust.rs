//! The driver of the Rust library. `tests/conformance/README.md` has the protocol.

use std::collections::HashMap;
use std::env;
use std::sync::Arc;
use std::time::Duration;

use leasehold_client::{
    Client, ClientConfig, Error, LeaseGuard, LeaseState, LostReason, TlsConnector, TlsFiles,
};
use leasehold_clock::{Clock, MachineClock, Reading};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::{Notify, RwLock, watch};

/// The machine's clocks, plus the time of all `suspend` requests.
#[derive(Debug, Default)]
struct SuspendedClock(Mutex<Duration>);

impl Clock for SuspendedClock {
    fn read(&self) -> Reading {
        let now = MachineClock.read();
        Reading { boot: now.boot + *self.0.lock(), ..now }
    }
}

/// One `acquire` request, and its lease.
#[derive(Default)]
struct Claim {
    cancel: Notify,
    /// A release consumes the guard.
    guard: RwLock<Option<LeaseGuard>>,
    /// The library's last word on the lease, for a `check` after the release.
    state: Mutex<Option<watch::Receiver<LeaseState>>>,
}

struct Driver {
    client: Client,
    clock: Arc<SuspendedClock>,
}

impl Driver {
    async fn answer(&self, request: &Value, claim: &Claim) -> Result<Value, Error> {
        match text(&request["op"]) {
            "acquire" => {
                return tokio::select! {
                    answer = self.acquire(request, claim) => answer,
                    () = claim.cancel.notified() => Ok(json!({"error": "CANCELLED"})),
                };
            }
            "check" => return self.check(claim).await.map_err(Error::Lost),
            "cancel" => claim.cancel.notify_one(),
            op @ ("release" | "abandon") => {
                let guard = claim.guard.write().await.take();
                let guard = guard.ok_or(Error::Lost(LostReason::Released))?;
                if op == "release" {
                    guard.release().await?
                } else {
                    guard.abandon().await?
                };
            }
            "set_note" => {
                let guard = claim.guard.read().await;
                let guard = guard.as_ref().ok_or(Error::Lost(LostReason::Released))?;
                guard.set_note(text(&request["note"])).await?;
            }
            "observe" => self.observe(request),
            "suspend" => *self.clock.0.lock() += duration(&request["duration"]),
            "close" => self.client.close().await?,
            op => panic!("the driver has no operation {op:?}"),
        }
        Ok(json!({}))
    }

    async fn acquire(&self, request: &Value, claim: &Claim) -> Result<Value, Error> {
        let wait = if request["wait"] == -1 { Duration::MAX } else { duration(&request["wait"]) };
        let mut acquire = (self.client.acquire(text(&request["resource"])))
            .ttl(duration(&request["ttl"]))
            .wait(wait)
            .lock_delay(duration(&request["lock_delay"]))
            .note(text(&request["note"]));
        if request["shared"] == true {
            acquire = acquire.shared();
        }
        if let Some(slots) = request["slots"].as_u64() {
            acquire = acquire.slots(slots as u32);
        }
        let guard = acquire.await?;
        let answer = json!({
            "token": guard.token().to_string(),
            "fenced_as": guard.fenced_as(),
            "slot": guard.slot(),
            "remaining": self.remaining(&guard),
        });
        let (mut changes, of) = (guard.changes(), request["id"].clone());
        *claim.state.lock() = Some(changes.clone());
        *claim.guard.write().await = Some(guard);
        tokio::spawn(async move {
            if changes.wait_for(|state| !state.may_act()).await.is_ok() {
                println!("{}", json!({"event": "lost", "of": of}));
            }
        });
        Ok(answer)
    }

    async fn check(&self, claim: &Claim) -> Result<Value, LostReason> {
        if let Some(guard) = &*claim.guard.read().await {
            return guard.check().map(|_| json!({"remaining": self.remaining(guard)}));
        }
        match *claim.state.lock().as_ref().expect("`of` names a lease").borrow() {
            LeaseState::Lost { reason } => Err(reason),
            LeaseState::Held { remaining } | LeaseState::Uncertain { remaining } => {
                Ok(json!({"remaining": remaining.as_millis()}))
            }
        }
    }

    fn observe(&self, request: &Value) {
        let mut observer = self.client.observe(text(&request["resource"]));
        let of = request["id"].clone();
        tokio::spawn(async move {
            loop {
                let leader = observer.next().await.expect("the runner lets the client observe");
                let token = leader.as_ref().map(|leader| leader.token.to_string());
                let note = leader.as_ref().map(|leader| leader.note.as_str());
                println!("{}", json!({"event": "leader", "of": of, "token": token, "note": note}));
            }
        });
    }

    fn remaining(&self, guard: &LeaseGuard) -> u128 {
        guard.bound().remaining(&self.clock.read()).as_millis()
    }
}

fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}

fn duration(field: &Value) -> Duration {
    Duration::from_millis(field.as_u64().unwrap_or_default())
}

fn client(clock: Arc<SuspendedClock>) -> Result<Client, Box<dyn std::error::Error>> {
    let endpoints = env::var("LEASEHOLD_ENDPOINTS")?.split(',').map(str::to_owned).collect();
    let mut config = ClientConfig { endpoints, clock, ..ClientConfig::default() };
    let file = |name| env::var_os(format!("LEASEHOLD_{name}")).map(Into::into);
    let files = TlsFiles { ca: file("CA"), certificate: file("CERT"), key: file("KEY") };
    if files.ca.is_some() {
        config.connector = Arc::new(TlsConnector::load(&files, file("BEARER_FILE"))?);
    }
    Ok(Client::new(config)?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let clock = Arc::<SuspendedClock>::default();
    let driver = Arc::new(Driver { client: client(Arc::clone(&clock))?, clock });
    let mut claims = HashMap::<Option<u64>, Arc<Claim>>::new();
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let request: Value = serde_json::from_str(&line)?;
        let claim = claims.entry(request["of"].as_u64().or(request["id"].as_u64())).or_default();
        let (driver, claim) = (Arc::clone(&driver), Arc::clone(claim));
        tokio::spawn(async move {
            let mut answer = driver.answer(&request, &claim).await.unwrap_or_else(|error| {
                let name = if matches!(error, Error::Lost(_)) { "LOST" } else { error.reason() };
                json!({"error": name, "message": error.to_string()})
            });
            answer["id"] = request["id"].clone();
            println!("{answer}");
            if request["op"] == "close" {
                std::process::exit(0);
            }
        });
    }
    Ok(())
}
