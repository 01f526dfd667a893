//! The driver of the Rust library. `tests/conformance/README.md` has the protocol.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leasehold_client::testing::Cluster;
use leasehold_client::{
    AcquireBuilder, Client, ClientConfig, Error, FencedStore, Grant, LeaseGuard, LeaseSet,
    Mutation, Shard, StoreClient,
};
use leasehold_clock::{Clock, MachineClock, Reading};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::{Notify, OnceCell};

/// The machine's clocks, plus the time of all `suspend` requests.
#[derive(Debug, Default)]
struct SuspendedClock(Mutex<Duration>);

impl Clock for SuspendedClock {
    fn read(&self) -> Reading {
        let now = MachineClock.read();
        Reading { boot: now.boot + *self.0.lock(), ..now }
    }
}

/// One `acquire` or `shards` request, and its lease.
#[derive(Default)]
struct Claim {
    cancel: Notify,
    guard: OnceLock<LeaseGuard>,
    set: Mutex<Option<LeaseSet>>,
    /// The handles for the lease's grant, by number.
    handles: Mutex<HashMap<u32, FencedStore>>,
}

struct Driver {
    client: Client,
    clock: Arc<SuspendedClock>,
    store: Option<StoreClient>,
}

impl Driver {
    async fn answer(&self, request: &Value, claim: &Claim) -> Result<Value, Error> {
        let guard = || claim.guard.get().expect("`of` names a lease");
        match text(&request["op"]) {
            "acquire" => {
                return tokio::select! {
                    answer = self.acquire(request, claim) => answer,
                    () = claim.cancel.notified() => Ok(json!({"error": "CANCELLED"})),
                };
            }
            "acquire_all" => {
                let names = request["resources"].as_array().into_iter().flatten().map(text);
                let set = with_options(self.client.acquire_all(names), request).await?;
                let tokens = Vec::from_iter(set.iter().map(|it| it.token().to_string()));
                *claim.set.lock() = Some(set);
                return Ok(json!({"tokens": tokens}));
            }
            "release_all" => {
                let set = claim.set.lock().take();
                set.expect("`of` names a set").release().await?;
            }
            "get" => drop(self.client.get(text(&request["resource"])).await?),
            "store" => {
                let store = self.store.as_ref().expect("LEASEHOLD_STORE is set");
                return Ok(json!({"size": use_store(&store.fenced(guard()), request).await?}));
            }
            "list" => {
                let listed = self.client.list(text(&request["prefix"])).await?.resources;
                let names = listed.iter().map(|status| status.resource.as_str());
                return Ok(json!({"resources": Vec::from_iter(names)}));
            }
            "check" => {
                guard().check().map_err(Error::Lost)?;
                return Ok(json!({"remaining": self.remaining(guard())}));
            }
            "increment" => {
                let store = self.store.as_ref().expect("LEASEHOLD_STORE is set");
                return Ok(json!({"value": increment(&store.fenced(guard())).await?}));
            }
            "read" => {
                let store = self.store.as_ref().expect("LEASEHOLD_STORE is set");
                let read =
                    store.get(text(&request["resource"]), text(&request["key"]), None).await?;
                return Ok(
                    json!({"value": read.entry.as_ref().map(|it| String::from_utf8_lossy(&it.value))}),
                );
            }
            "nest" => {
                let outer = with_options(self.client.acquire(text(&request["resource"])), request);
                let inner = outer.clone().wait(Duration::MAX);
                outer.run(async |_| inner.await.map(drop)).await?;
            }
            "write" => {
                let store = self.store.as_ref().expect("LEASEHOLD_STORE is set");
                let (new, number) =
                    (store.fenced_by(&guard().grant())?, number(&request["handle"]));
                let data = claim.handles.lock().entry(number).or_insert(new).clone();
                let (key, value) = (text(&request["key"]), text(&request["value"]).to_owned());
                match text(&request["mutation"]) {
                    "put" => data.put(key, value).await?,
                    "append" => data.append(key, value).await?,
                    _ => data.delete(key).await?,
                };
            }
            "put_inherited" => {
                let store = self.store.as_ref().expect("LEASEHOLD_STORE is set");
                let data = store.fenced_by(&Grant::from_env()?)?;
                data.put(text(&request["key"]), text(&request["value"]).to_owned()).await?;
            }
            "stats" => {
                let stats = self.client.stats();
                return Ok(json!({
                    "held": stats.held,
                    "waiting": stats.waiting,
                    "grants": stats.grants,
                    "losses": stats.losses,
                    "failed_renewals": stats.failed_renewals,
                    "wait_time": stats.wait_time.as_millis(),
                    "min_remaining": stats.min_remaining.map(|time| time.as_millis()),
                    "running_shards": stats.running_shards,
                    "idle_shards": stats.idle_shards,
                    "unowned_shards": stats.unowned_shards,
                    "ready_workers": stats.ready_workers,
                }));
            }
            "should_stop" => return Ok(json!({"should_stop": guard().should_stop()})),
            "cancel" => claim.cancel.notify_one(),
            op @ ("release" | "abandon") => guard().end(op == "release").await?,
            "set_note" => guard().set_note(text(&request["note"])).await?,
            "shards" => self.run_shards(request, claim).await?,
            "observe" => self.observe(request),
            "kit" => return Ok(use_kit(request).await),
            "forget" => {}
            "suspend" => *self.clock.0.lock() += duration(&request["duration"]),
            "close" => self.client.close().await?,
            op => panic!("the driver has no operation {op:?}"),
        }
        Ok(json!({}))
    }

    async fn acquire(&self, request: &Value, claim: &Claim) -> Result<Value, Error> {
        let guard = with_options(self.client.acquire(text(&request["resource"])), request).await?;
        let answer = json!({
            "token": guard.token().to_string(),
            "fenced_as": guard.fenced_as(),
            "slot": guard.slot(),
            "remaining": self.remaining(&guard),
        });
        let (mut changes, of) = (guard.changes(), request["id"].clone());
        let _ = claim.guard.set(guard);
        tokio::spawn(async move {
            if let Ok(state) = changes.wait_for(|state| state.should_stop()).await {
                let remaining = state.remaining().unwrap_or_default().as_millis();
                println!("{}", json!({"event": "notice", "of": of, "remaining": remaining}));
            }
            if changes.wait_for(|state| !state.may_act()).await.is_ok() {
                println!("{}", json!({"event": "lost", "of": of}));
            }
        });
        Ok(answer)
    }

    async fn run_shards(&self, request: &Value, claim: &Claim) -> Result<(), Error> {
        let (group, worker) = (text(&request["resource"]), text(&request["worker"]));
        let mut builder = self.client.shards(group, number(&request["slots"]), worker);
        for (name, value) in request.as_object().into_iter().flatten() {
            builder = match name.as_str() {
                "ttl" => builder.ttl(duration(value)),
                "notice" => builder.notice(duration(value)),
                "lock_delay" => builder.lock_delay(duration(value)),
                "note" => builder.note(text(value)),
                "at_most" => builder.at_most(number(value)),
                "stop_timeout" => builder.stop_timeout(duration(value)),
                _ => builder,
            };
        }
        let work = |shard| work(shard, request.clone(), self.store.clone());
        builder.run(work, claim.cancel.notified()).await
    }

    fn observe(&self, request: &Value) {
        let mut observer = self.client.observe(text(&request["resource"]));
        let of = request["id"].clone();
        tokio::spawn(async move {
            loop {
                let leader = match observer.next().await {
                    Err(error) if error.is_outage() => {
                        println!("{}", json!({"event": "unavailable", "of": of}));
                        continue;
                    }
                    Err(error) => {
                        let (error, message) = (error.reason(), error.to_string());
                        let event = json!({
                            "event": "failed", "of": of, "error": error, "message": message,
                        });
                        return println!("{event}");
                    }
                    Ok(leader) => leader,
                };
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

async fn use_store(data: &FencedStore, request: &Value) -> Result<usize, Error> {
    let (key, keys) = (text(&request["keys"][0]), request["keys"].as_array().into_iter().flatten());
    let value = || vec![b'x'; number(&request["size"]) as usize];
    let mutations = match text(&request["call"]) {
        "get" => return Ok(data.get(key).await?.map_or(0, |entry| entry.value.len())),
        "list" => return Ok(data.list(key).await?.len()),
        "once" => return Ok(data.once(key, async { Ok::<_, Error>(1) }).await?.unwrap_or(0)),
        "put" => keys.map(|key| Mutation::put(text(key), value())).collect(),
        "append" => keys.map(|key| Mutation::append(text(key), value())).collect(),
        _ => keys.map(|key| Mutation::delete(text(key))).collect(),
    };
    data.write(mutations).await.map(|_| 0)
}

async fn use_kit(request: &Value) -> Value {
    static KIT: OnceCell<Cluster> = OnceCell::const_new();
    static RIVALS: Mutex<Vec<LeaseGuard>> = Mutex::new(Vec::new());
    let (kit, resource) = (KIT.get_or_init(Cluster::start).await, text(&request["resource"]));
    match text(&request["call"]) {
        "cut_off" => kit.cut_off(),
        "reconnect" => kit.reconnect(),
        "revoke" => kit.revoke(resource).await,
        "take_over" => {
            let lease = kit.take_over(resource).await;
            let answer =
                json!({"token": lease.token().to_string(), "fenced_as": lease.fenced_as()});
            RIVALS.lock().push(lease);
            return answer;
        }
        _ => {}
    }
    json!({"endpoints": kit.config().endpoints[0], "store": kit.store_config().endpoints[0]})
}

async fn work(
    shard: Shard,
    request: Value,
    store: Option<StoreClient>,
) -> Result<(), &'static str> {
    let emit = |mut event: Value| {
        event["of"] = request["id"].clone();
        event["shard"] = shard.number().into();
        event["token"] = shard.token().to_string().into();
        println!("{event}");
    };
    emit(json!({"event": "started"}));
    let has_succeeded = match (text(&request["work"]), store) {
        ("count", Some(store)) => count(&shard, &store, emit).await.is_ok(),
        ("hold", _) => {
            shard.notice().await;
            true
        }
        ("hang", _) => {
            shard.notice().await;
            emit(json!({"event": "stopping"}));
            shard.lost().await;
            true
        }
        (kind, _) => kind == "return",
    };
    emit(json!({"event": "stopped"}));
    has_succeeded.then_some(()).ok_or("the work has failed")
}

async fn count(shard: &Shard, store: &StoreClient, emit: impl Fn(Value)) -> Result<(), Error> {
    let data = store.fenced(shard);
    loop {
        let is_last = shard.should_stop();
        emit(json!({"event": "counted", "value": increment(&data).await?, "last": is_last}));
        if is_last {
            return Ok(());
        }
        let _ = tokio::time::timeout(Duration::from_millis(500), shard.notice()).await;
    }
}

async fn increment(data: &FencedStore) -> Result<u64, Error> {
    let before: u64 = data.get("counter").await?.map_or(0, |entry| {
        String::from_utf8_lossy(&entry.value).parse().expect("only drivers write the counter")
    });
    data.put("counter", (before + 1).to_string()).await?;
    Ok(before + 1)
}

fn number(field: &Value) -> u32 {
    field.as_u64().unwrap_or_default() as u32
}

fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}

fn duration(field: &Value) -> Duration {
    Duration::from_millis(field.as_u64().unwrap_or_default())
}

fn with_options<T>(mut acquire: AcquireBuilder<T>, request: &Value) -> AcquireBuilder<T> {
    for (name, value) in request.as_object().into_iter().flatten() {
        acquire = match name.as_str() {
            "ttl" => acquire.ttl(duration(value)),
            "wait" if *value == -1 => acquire.wait(Duration::MAX),
            "wait" => acquire.wait(duration(value)),
            "notice" => acquire.notice(duration(value)),
            "max_hold" => acquire.max_hold(duration(value)),
            "lock_delay" => acquire.lock_delay(duration(value)),
            "hold_at_least" => acquire.hold_at_least(duration(value)),
            "note" => acquire.note(text(value)),
            "shared" => acquire.shared(),
            "slots" => acquire.slots(number(value)),
            _ => acquire,
        };
    }
    acquire
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let clock = Arc::<SuspendedClock>::default();
    let timeout = std::env::var("DRIVER_TIMEOUT").ok().map(|it| it.parse()).transpose()?;
    let adapt = |config: ClientConfig| {
        let request_timeout = timeout.map_or(config.request_timeout, Duration::from_millis);
        ClientConfig { clock: clock.clone(), request_timeout, ..config }
    };
    let client = ClientConfig::from_env()
        .and_then(|config| Client::new(adapt(config)))
        .inspect_err(|error| eprintln!("{error}"))?;
    let store = std::env::var_os("LEASEHOLD_STORE")
        .map(|_| StoreClient::with_config(adapt(ClientConfig::store_from_env()?)))
        .transpose()
        .inspect_err(|error| eprintln!("{error}"))?;
    let driver = Arc::new(Driver { client, clock, store });
    let mut claims = HashMap::<Option<u64>, Arc<Claim>>::new();
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let request: Value = serde_json::from_str(&line)?;
        let claim = match text(&request["op"]) {
            "acquire" | "acquire_all" | "shards" => {
                Some(Arc::clone(claims.entry(request["id"].as_u64()).or_default()))
            }
            "forget" => claims.remove(&request["of"].as_u64()),
            _ => claims.get(&request["of"].as_u64()).cloned(),
        };
        let (driver, claim) = (Arc::clone(&driver), claim.unwrap_or_default());
        tokio::spawn(async move {
            let mut answer = driver.answer(&request, &claim).await.unwrap_or_else(|error| {
                let name = match error.reason() {
                    _ if matches!(error, Error::Lost(_)) => "LOST",
                    "OUTCOME_UNKNOWN" | "UNREACHABLE" | "NO_LEADER" => "UNAVAILABLE",
                    reason => reason,
                };
                json!({"error": name, "message": error.to_string()})
            });
            answer["id"] = request["id"].clone();
            println!("{answer}");
        });
    }
    Ok(())
}
