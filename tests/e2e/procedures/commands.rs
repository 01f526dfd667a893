//! The operator's commands. Each function checks what the help text of its command promises.

use std::process::Output;

use leasehold_api::pb::admin::v1::NodeInfoRequest;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_api::pb::store::v1::{AdoptRequest, PruneRequest};
use prost::Message;
use serde_json::Value;

use super::model::{Cluster, Store};
use super::system::{Event, System};
use crate::harness::timing::eventually;
use crate::harness::wire;

/// A command prints this if it makes the store refuse live holders.
const ANNOUNCEMENT: &str = "holders must acquire again";

#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    Init {
        grace_period_ms: Option<u64>,
    },
    Adopt,
    Prune(&'static str),
    BackUpStore,
    RestoreStore,
    BackUpCluster,
    RestoreCluster {
        holders_stopped: bool,
    },
    /// Ends the grace period. If no cluster exists, first creates one with a long grace period.
    EndGracePeriod,
    /// Sets a mistyped floor, for the store or for a prefix, and lowers it again.
    CorrectFloor(Option<&'static str>),
}

/// Runs a command if it is possible, and then checks the invariants.
pub(super) async fn run(system: &mut System<'_>, command: Command, meanwhile: &[Event]) {
    let model = &system.model;
    match (command, model.cluster.clone()) {
        (Command::Init { .. }, _) if model.store.is_restore_unfinished => {
            let line = format!("cluster init --single {}", system.processes.nodes[0].address);
            assert_refused(&system.cli(&line, &[]).await, 1, "RESTORE_UNFINISHED");
            system.states.reach("init refuses an unfinished restore");
        }
        (Command::Adopt, Some(cluster)) if model.store.is_restore_unfinished => {
            let output = system.cli(&format!("data adopt {}", cluster.id), &[]).await;
            assert_refused(&output, 1, "RESTORE_UNFINISHED");
            system.states.reach("adopt refuses an unfinished restore");
        }
        (Command::Init { grace_period_ms }, _) => init(system, grace_period_ms, meanwhile).await,
        (Command::Adopt, Some(cluster)) => adopt(system, cluster, meanwhile).await,
        (Command::Prune(prefix), Some(_)) if !model.store.is_unbound() => {
            prune(system, prefix, meanwhile).await;
        }
        (Command::BackUpStore, Some(_)) => back_up_store(system).await,
        (Command::RestoreStore, Some(cluster)) if model.store_backup.is_some() => {
            restore_store(system, cluster, meanwhile).await;
        }
        (Command::BackUpCluster, Some(cluster)) => back_up_cluster(system, cluster).await,
        (Command::RestoreCluster { holders_stopped }, _) if model.cluster_backup.is_some() => {
            restore_cluster(system, holders_stopped).await;
        }
        (Command::EndGracePeriod, _) => end_grace_period(system).await,
        (Command::CorrectFloor(prefix), Some(cluster)) if model.store_serves() => {
            correct_floor(system, cluster, prefix, meanwhile).await;
        }
        _ => return,
    }
    system.check_invariants().await;
}

/// Checks that a command has succeeded. Returns its JSON.
#[track_caller]
fn success(output: &Output) -> Value {
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[track_caller]
fn assert_refused(output: &Output, code: i32, reason: &str) {
    assert!(output.status.code() == Some(code) && says(output, reason), "{reason}: {output:?}");
}

fn says(output: &Output, text: &str) -> bool {
    String::from_utf8_lossy(&output.stderr).contains(text)
}

/// Runs a command that must create a cluster, or else leave the existing one unchanged.
async fn ensure_cluster(
    system: &mut System<'_>,
    line: &str,
    grace_period_ms: u64,
    meanwhile: &[Event],
) -> Output {
    let (is_new, above) = (system.model.cluster.is_none(), system.model.last_token());
    system.model.cluster.get_or_insert(Cluster { grace_period_ms, above, ..Cluster::default() });
    let output = system.cli(line, meanwhile).await;
    let members = success(&output);
    assert_eq!(members["changed"], is_new);
    if is_new {
        system.model.cluster.as_mut().unwrap().id = members["cluster_id"].as_str().unwrap().into();
    }
    output
}

/// Whether the empty node has seen a request for another cluster. A bound store sends one soon.
async fn was_polled(system: &System<'_>) -> bool {
    let mut node = AdminServiceClient::new(wire::channel(system.processes.nodes[0].address));
    let settled = async || {
        let info = node.node_info(NodeInfoRequest {}).await.ok()?.into_inner();
        let was_polled = !info.expected_cluster_id.is_empty();
        (was_polled || system.model.store.is_unbound()).then_some(was_polled)
    };
    eventually("a poll of the store", settled).await
}

/// The option that names the replaced database. Only a cluster with several databases needs it.
async fn replaces(system: &System<'_>, cluster: &Cluster) -> String {
    let in_use = system.counters().await.values().filter(|it| !it.is_retired).count();
    let database = cluster.database.filter(|_| in_use > 1);
    database.map_or(String::new(), |id| format!(" --replaces {id:016x}"))
}

/// Records that a command has replaced the cluster's database.
fn retire(system: &mut System<'_>) {
    let cluster = system.model.cluster.as_mut().unwrap();
    cluster.retired.extend(cluster.database);
}

async fn init(system: &mut System<'_>, grace_period_ms: Option<u64>, meanwhile: &[Event]) {
    let (states, store) = (system.states, system.model.store.clone());
    let mut line =
        format!("cluster init --skip-wait --single {}", system.processes.nodes[0].address);
    // A small `--above` must not lower the first token.
    line.extend(grace_period_ms.map(|it| format!(" --grace-period {it}ms --above 1")));
    let requested = grace_period_ms.unwrap_or(0);
    let (may_bind, state) = match &system.model.cluster {
        None if grace_period_ms.is_none() && store.has_seen_a_token() => {
            states.reach_if(!store.was_pruned, "a mark keeps init from creating a cluster");
            states
                .reach_if(!store.has_accepted, "a prefix floor keeps init from creating a cluster");
            let status = system.cli("status", &[]).await;
            assert!(format!("{status:?}").contains("--grace-period"), "{status:?}");
            return assert_refused(&system.cli(&line, &[]).await, 2, "has seen the token");
        }
        None if grace_period_ms.is_none() && was_polled(system).await => {
            states.reach("a store's poll keeps init from creating a cluster");
            return assert_refused(&system.cli(&line, &[]).await, 2, "--grace-period");
        }
        Some(cluster) if cluster.grace_period_ms < requested => {
            return assert_refused(&system.cli(&line, &[]).await, 2, "had a grace period of");
        }
        None if requested > 0 => (true, "init binds with a grace period"),
        None => (true, "init binds without a grace period"),
        Some(cluster) => match (cluster.has_granted, cluster.grace_period_ms) {
            (false, 0) => (true, "a repeated init binds the store"),
            (true, 0) => (false, "a grant keeps init from binding"),
            (false, _) => (false, "a grace period keeps init from binding"),
            (true, _) => (false, "a grant and a grace period keep init from binding"),
        },
    };
    states.reach_if(store.is_unbound(), state);
    let output = ensure_cluster(system, &line, requested, meanwhile).await;
    let model = &mut system.model;
    assert_eq!(says(&output, "is bound"), store.is_unbound() && may_bind, "{output:?}");
    if says(&output, "is bound") {
        let Cluster { id, above, .. } = model.cluster.clone().unwrap();
        model.store.cluster_id = id;
        model.fence_off(|it| it.token <= above);
    }
    assert_eq!(says(&output, "data adopt"), !model.store_serves(), "{output:?}");
}

async fn adopt(system: &mut System<'_>, cluster: Cluster, meanwhile: &[Event]) {
    let (states, model) = (system.states, &system.model);
    let (last_token, was_bound) = (model.last_token(), model.store_serves());
    let is_empty = !was_bound && !model.store.has_seen_a_token();
    let lacks_marks = is_empty || model.store.is_unbound();
    let has_holders = model.live.iter().any(|it| it.token > model.announced);
    let line = format!("data adopt {}{}", cluster.id, replaces(system, &cluster).await);
    let output = system.cli(&line, meanwhile).await;
    if meanwhile.iter().any(|it| matches!(it, Event::EmptyStore)) {
        states.reach("the store is emptied during adopt");
        assert!(!output.status.success(), "{output:?}");
        // The delayed request reaches the emptied store, which must stay unbound.
        let request = AdoptRequest::decode(&system.paused[0][..]).unwrap();
        let channel = wire::channel(system.processes.stores[0].address);
        StoreAdminServiceClient::new(channel).adopt(request).await.unwrap_err();
        return;
    }
    states.reach_if(lacks_marks && !is_empty, "adopt binds an old copy");
    if was_bound {
        let counter_id = system.store_status().await.counter_id;
        assert_eq!(cluster.database, Some(counter_id), "a bound store must not change");
    } else {
        retire(system);
    }
    let state = match (lacks_marks, was_bound) {
        (true, _) if system.model.store.is_unbound() => "adopt locks out a holder",
        (true, _) => "adopt distrusts the unused store of a lost cluster",
        (_, true) => "adopt keeps the holders of a bound store",
        (_, false) => "adopt keeps the holders of a new cluster",
    };
    states.reach_if(has_holders, state);
    let (model, floor) = (&mut system.model, success(&output)["floor"].as_u64().unwrap());
    // Without holders, it depends on whether a new leader has skipped tokens.
    if has_holders || !lacks_marks {
        assert_eq!(says(&output, ANNOUNCEMENT), lacks_marks, "{output:?}");
    }
    if lacks_marks {
        model.announced = last_token;
    }
    // An earlier announcement may have been about the floor of a prefix.
    let highest_refused = if lacks_marks { last_token } else { cluster.above };
    assert!(floor > highest_refused, "the floor {floor} is too low");
    model.store.cluster_id = cluster.id;
    model.fence_off(|it| it.token < floor);
}

async fn prune(system: &mut System<'_>, prefix: &str, meanwhile: &[Event]) {
    let (states, model) = (system.states, &system.model);
    let (oldest, last_token) = (model.oldest_live_token(prefix), model.last_token());
    let output = system.cli(&format!("data prune {prefix}"), meanwhile).await;
    let (pages, model) = (system.paused.len(), &mut system.model);
    if !model.store_serves() {
        states.reach("a prune is refused for the store of a lost cluster");
        return assert_refused(&output, 1, "WRONG_CLUSTER");
    }
    let (floor, oldest_now) =
        (success(&output)["floor"].as_u64().unwrap(), model.oldest_live_token(prefix));
    assert!(floor >= oldest.unwrap_or(last_token + 1), "the floor {floor} is too low");
    assert!(oldest_now.is_none_or(|it| floor <= it), "the floor {floor} refuses a live holder");
    states.reach_if(oldest == Some(floor), "a live lease limits a prune");
    let is_missed = pages > 1 && oldest.is_none() && oldest_now.is_some();
    states.reach_if(is_missed, "a listing misses the oldest lease");
    model.fence_off(|it| it.resource.starts_with(prefix) && it.token < floor);
    delete_marks(system, prefix, floor);
}

fn delete_marks(system: &mut System<'_>, prefix: &str, floor: u64) {
    let (states, model) = (system.states, &mut system.model);
    model.store.was_pruned = true;
    model.store.marks.retain(|name, token| {
        let is_old = name.starts_with(prefix) && *token < floor;
        let has_data = model.store.values.contains_key(name);
        states.reach_if(is_old && has_data, "a prune keeps an old mark that has data");
        states.reach_if(is_old && !has_data, "a prune deletes a mark");
        !is_old || has_data
    });
}

async fn correct_floor(
    system: &mut System<'_>,
    Cluster { id: cluster_id, .. }: Cluster,
    prefix: Option<&str>,
    meanwhile: &[Event],
) {
    let mut store = StoreAdminServiceClient::new(wire::channel(system.processes.stores[0].address));
    let (floor, last_token) = (u64::MAX / 2, system.model.last_token());
    if let Some(prefix) = prefix {
        let request =
            PruneRequest { prefix: prefix.into(), floor, cluster_id, page_token: String::new() };
        store.prune(request).await.unwrap();
        delete_marks(system, prefix, floor);
    } else {
        store
            .adopt(AdoptRequest {
                cluster_id,
                first_token: floor,
                database_id: 0,
                is_new_cluster: false,
            })
            .await
            .unwrap();
    }
    assert_refused(&system.cli("data lower-floor", &[]).await, 2, "pass --mistyped");
    let output = system.cli("data lower-floor --mistyped", meanwhile).await;
    assert!(success(&output)["from"] == floor && says(&output, ANNOUNCEMENT), "{output:?}");
    system.states.reach(match prefix {
        Some(_) => "a mistyped prefix floor is lowered",
        None => "a mistyped floor is lowered",
    });
    let (model, prefix) = (&mut system.model, prefix.unwrap_or_default());
    model.announced = last_token;
    model.fence_off(|it| it.resource.starts_with(prefix) && it.token <= last_token);
}

/// Runs `leasehold KIND backup FILE`. If the file is from another source, the command must fail
/// until the file is moved away.
async fn back_up(
    system: &mut System<'_>,
    kind: &str,
    file: &str,
    is_of_other_source: bool,
) -> Output {
    let line = format!("{kind} backup {file}");
    if is_of_other_source {
        assert_refused(&system.cli(&line, &[]).await, 2, "of another or a lost");
        std::fs::remove_file(system.directory.path().join(file)).unwrap();
    }
    system.cli(&line, &[]).await
}

async fn back_up_store(system: &mut System<'_>) {
    let (store, old) = (system.model.store.clone(), system.model.store_backup.as_ref());
    let is_other = !store.is_unbound()
        && old.is_some_and(|it| (&it.cluster_id, it.disk) != (&store.cluster_id, store.disk));
    let output = back_up(system, "data", "store.backup", is_other).await;
    if store.is_unbound() {
        system.states.reach("a backup of an unbound store is refused");
        return assert_refused(&output, 69, "UNBOUND");
    }
    assert_eq!(success(&output)["keys"], store.values.len());
    system.model.store_backup = Some(store);
}

async fn restore_store(system: &mut System<'_>, cluster: Cluster, meanwhile: &[Event]) {
    let (states, before) = (system.states, system.model.store.clone());
    let backup = system.model.store_backup.clone().unwrap();
    // Without values, the command pauses only after it has read the floor.
    let meanwhile = if backup.values.is_empty() || !before.is_unbound() { &[] } else { meanwhile };
    let line = format!("data restore store.backup{}", replaces(system, &cluster).await);
    let output = system.cli(&line, meanwhile).await;
    let model = &mut system.model;
    if !before.marks.is_empty() {
        states.reach("a restore is refused for a store with marks");
        return assert_refused(&output, 1, "NOT_EMPTY");
    } else if !before.is_unbound() && before.cluster_id != cluster.id {
        return assert_refused(&output, 1, "WRONG_CLUSTER");
    } else if meanwhile.iter().any(|it| matches!(it, Event::EmptyStore | Event::InterruptRestore)) {
        states.reach("a restore is shut out");
        return assert!(!output.status.success(), "{output:?}");
    }
    assert_eq!(success(&output)["keys"], backup.values.len());
    assert!(says(&output, ANNOUNCEMENT), "{output:?}");
    assert_eq!(says(&output, "the backup is from cluster"), backup.cluster_id != cluster.id);
    states.reach_if(!backup.values.is_empty(), "a restore brings back values");
    states.reach_if(!meanwhile.is_empty(), "a lease is granted during a restore");
    states.reach_if(before.is_restore_unfinished, "a restore replaces an unfinished one");
    let (marks, was_pruned) = (backup.values.clone(), before.was_pruned);
    let has_accepted = !marks.is_empty();
    model.store = Store {
        cluster_id: cluster.id,
        marks,
        has_accepted,
        was_pruned,
        disk: before.disk,
        ..backup
    };
    states.reach_if(!model.holders().is_empty(), "a restore locks out a holder");
    model.announced = model.last_token();
    model.fence_off(|_| true);
    retire(system);
    system.check_values().await;
}

async fn back_up_cluster(system: &mut System<'_>, cluster: Cluster) {
    let is_other = system.model.cluster_backup.as_ref().is_some_and(|it| it.id != cluster.id);
    let summary = success(&back_up(system, "cluster", "cluster.backup", is_other).await);
    assert!(summary["next_token"].as_u64() > Some(system.model.last_token()), "{summary}");
    system.model.cluster_backup = Some(cluster);
}

async fn end_grace_period(system: &mut System<'_>) {
    let (is_new, line) = (system.model.cluster.is_none(), "cluster shorten-grace-period 0s");
    if is_new {
        init(system, Some(25 * 3_600_000), &[]).await;
    }
    assert_refused(&system.cli(line, &[]).await, 2, "--holders-stopped is missing");
    let result = success(&system.cli(&format!("{line} --holders-stopped"), &[]).await);
    assert_eq!(result["remaining_ms"], 0);
    // The other steps use a grace period of 1 ms, which may not have ended yet.
    if system.model.cluster.as_ref().unwrap().grace_period_ms != 1 {
        assert_eq!(result["changed"], is_new);
    }
    system.states.reach_if(is_new, "a long grace period is ended");
}

async fn restore_cluster(system: &mut System<'_>, holders_stopped: bool) {
    let node = system.processes.nodes[0].address;
    let mut line = format!("cluster restore cluster.backup --single {node} --grace-period 1ms");
    line.extend(holders_stopped.then_some(" --holders-stopped"));
    let backup = system.model.cluster_backup.as_ref().unwrap();
    let reason = match &system.model.cluster {
        _ if backup.claims > 0 && !holders_stopped => "too short",
        Some(cluster) if cluster.id == backup.id => "the source of this backup",
        Some(cluster) if cluster.grace_period_ms == 0 => "had a grace period of",
        cluster => {
            system.states.reach_if(cluster.is_none(), "a cluster is restored");
            ensure_cluster(system, &line, 1, &[]).await;
            return;
        }
    };
    assert_refused(&system.cli(&line, &[]).await, 2, reason);
}
