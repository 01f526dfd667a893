//! Tests shared leases, slots, notes, lock-delays, elections and the recipes on top of them, with
//! real processes.

use std::fs::{File, read_to_string};
use std::process::Stdio;
use std::time::Duration;

use leasehold_api::pb::admin::v1::ForceReleaseRequest;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_client::types::StoreRefusal;
use leasehold_client::{Client, ClientConfig, Error, LeaseGuard, Mutation, Observer, StoreClient};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::timing::eventually;
use crate::harness::wire::channel;
use crate::harness::{Cluster, TIMEOUT, is_running, lines, text, wait_for};

const HOUR: Duration = Duration::from_secs(3_600);

fn connect(cluster: &Cluster) -> (Client, StoreClient) {
    let endpoints = cluster.endpoints().split(',').map(str::to_owned).collect();
    let config = ClientConfig { endpoints, request_timeout: TIMEOUT, ..ClientConfig::default() };
    (Client::new(config).unwrap(), StoreClient::new(cluster.store_address()).unwrap())
}

async fn with_timeout<T>(future: impl IntoFuture<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("in time")
}

async fn wait_for_counts(client: &Client, name: &str, holders: u64, waiting: u64) {
    with_timeout(async {
        loop {
            let status = client.get(name).await.unwrap();
            if (status.holder_count, status.queue_length) == (holders, waiting) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

fn reason<T: std::fmt::Debug>(answer: Result<T, Error>) -> &'static str {
    match answer {
        Err(error @ (Error::Refused(_) | Error::WaitOver(_))) => error.reason(),
        other => panic!("not refused: {other:?}"),
    }
}

/// Runs a script that must succeed, and returns its output.
async fn shell(cluster: &Cluster, script: &str) -> String {
    let mut command = cluster.program("sh");
    command.args(["-ec", script]);
    let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert!(output.status.success(), "{output:?}");
    text(&output)
}

#[tokio::test]
async fn shared_leases_are_concurrent_and_read_only_and_do_not_overtake_a_writer() {
    let cluster = Cluster::start(1).await;
    let (client, store) = connect(&cluster);
    let reader = || client.acquire("file").shared().ttl(HOUR);
    let (old, young) = (reader().await.unwrap(), reader().await.unwrap());
    for lease in [&young, &old] {
        assert_eq!(store.fenced(lease).get("key").await, Ok(None));
        let job = store
            .fenced(lease)
            .once::<(), _>("", async { panic!("a reader cannot record it") })
            .await;
        assert!(matches!(job, Err(Error::BadField(_))));
        assert!(matches!(store.fenced(lease).put("key", "x").await, Err(Error::BadField(_))));
    }
    let writer = tokio::spawn(client.acquire("file").wait(HOUR).into_future());
    wait_for_counts(&client, "file", 2, 1).await;
    assert_eq!(reason(reader().await), "HELD");
    let token = old.token();
    old.release().await.unwrap();
    wait_for_counts(&client, "file", 1, 1).await;
    young.release().await.unwrap();
    assert!(with_timeout(writer).await.unwrap().unwrap().token() > token);
}

#[tokio::test]
async fn force_release_ends_more_shared_leases_than_fit_into_one_log_entry() {
    let cluster = Cluster::start(1).await;
    let (client, _) = connect(&cluster);
    // One entry ends 4,096 leases or lock-delays, so each forced release needs three entries.
    let read = |_| client.acquire("file").shared().ttl(HOUR).lock_delay(HOUR).into_future();
    let mut readers = Vec::new();
    for _ in 0..82 {
        readers.extend((0..100).map(read).collect::<tokio::task::JoinSet<_>>().join_all().await);
    }
    wait_for_counts(&client, "file", 8_200, 0).await;
    let token = readers.last().unwrap().as_ref().unwrap().token().get();
    for (work_stopped, in_lock_delay) in [(false, 8_200), (true, 0)] {
        let (resource, reason) = ("file".into(), "test".into());
        let force = ForceReleaseRequest { resource, token, reason, work_stopped };
        AdminServiceClient::new(channel(cluster.address(0))).force_release(force).await.unwrap();
        let status = client.get("file").await.unwrap();
        assert_eq!(
            (status.holder_count, status.lock_delay_count),
            (0, in_lock_delay),
            "{work_stopped}"
        );
    }
}

/// An exclusive lease on `pool` would not stop a late write to `pool#0`. So the two never exist
/// together, and their data is separate.
#[tokio::test]
async fn a_stale_write_to_a_slot_does_not_affect_later_slot_or_exclusive_holders() {
    let cluster = Cluster::start(1).await;
    let (client, store) = connect(&cluster);
    let slot = || client.acquire("pool").slots(2);
    let (first, second) = (slot().await.unwrap(), slot().await.unwrap());
    assert_eq!((first.fenced_as(), second.fenced_as()), ("pool#0", "pool#1"));
    assert_eq!(reason(slot().await), "HELD");
    assert_eq!(reason(client.acquire("pool").wait(HOUR).await), "KIND_MISMATCH");
    assert!(matches!(client.acquire("pool#0").await, Err(Error::BadField(_))));
    let (token, late) = (first.token(), store.with_proof(first.proof()));
    for lease in [second, first] {
        assert_eq!(store.fenced(&lease).once("", async { Ok::<_, Error>(()) }).await, Ok(Some(())));
        store.fenced(&lease).put("key", "in time").await.unwrap();
        assert_eq!(store.fenced(&lease).list("").await.unwrap().len(), 2);
        lease.release().await.unwrap();
    }
    let late_write = || late.write_with("pool#0", token, 0, vec![Mutation::put("key", "late")]);

    let whole = client.acquire("pool").await.unwrap();
    assert_eq!(reason(slot().await), "KIND_MISMATCH");
    store.fenced(&whole).put("key", "whole").await.unwrap();
    late_write().await.unwrap();
    assert_eq!(store.fenced(&whole).get("key").await.unwrap().unwrap().value, "whole");
    whole.release().await.unwrap();

    let next = slot().await.unwrap();
    store.fenced(&next).get("key").await.unwrap();
    assert!(matches!(late_write().await, Err(Error::Store(StoreRefusal::StaleToken { .. }))));
}

#[tokio::test]
async fn every_read_operation_accepts_a_slot_name() {
    let cluster = Cluster::start(1).await;
    let (client, _) = connect(&cluster);
    let mut watch = client.watch("pool#1", None).await.unwrap();
    let mut observer = client.observe("pool#1");
    assert_eq!(observer.next().await, Ok(None));
    let slot = |name| client.acquire("pool").slots(3).note(name).lock_delay(HOUR);
    let _others = (slot("a").await.unwrap(), client.acquire("pools").await.unwrap());
    let lease = slot("b").await.unwrap();

    let status = client.get("pool#1").await.unwrap();
    assert_eq!((status.note.as_str(), status.holder_count, status.other_leases.len()), ("b", 1, 0));
    assert_eq!(client.list("pool#1").await.unwrap().resources[0].note.as_str(), "b");
    assert_eq!(with_timeout(watch.next()).await.unwrap().unwrap().note.as_str(), "b");
    assert_eq!(with_timeout(observer.next()).await.unwrap().unwrap().token, lease.token());

    lease.abandon().await.unwrap();
    assert_eq!(with_timeout(observer.next()).await, Ok(None));
    for (name, lock_delays) in [("pool#1", 1), ("pool#2", 0), ("pool#4294967296", 0)] {
        let status = client.get(name).await.unwrap();
        assert_eq!((status.lease, status.lock_delays.len()), (None, lock_delays), "{name}");
    }
}

#[tokio::test]
async fn get_counts_shards_per_worker_and_lists_unowned_shards() {
    let cluster = Cluster::start(1).await;
    let (client, _) = connect(&cluster);
    let (mut workers, mut shards) = (Vec::new(), Vec::new());
    for (name, limit) in [("a", 1_000), ("b", 20)] {
        let worker = client.shards("orders", 1_024, name).ttl(HOUR).lock_delay(HOUR);
        let worker = worker.at_most(limit).start().unwrap();
        for _ in 0..limit {
            shards.push(with_timeout(worker.next()).await.unwrap().unwrap());
        }
        workers.push(worker);
    }
    let get = || shell(&cluster, "leasehold get orders 2>&1 | cut -f3,6,7");
    let first = "a\t1000 of 1024 slots\t-\n";
    let rest = "b\t20 of 1024 slots\t-\n-\t4 of 1024 slots\tno owner: 1020-1023";
    assert_eq!(get().await, format!("{first}{rest}"));

    let left = workers[1].leave();
    for shard in shards.split_off(1_000) {
        with_timeout(shard.notice()).await;
        if shard.number() != 1_007 {
            shard.finish();
        }
    }
    with_timeout(left).await.unwrap();
    let rest = "-\t24 of 1024 slots\tno owner: 1000-1023\nb\tin lock-delay: slot 1007\t-";
    assert_eq!(get().await, format!("{first}{rest}"));
}

async fn next_note(observer: &mut Observer) -> Option<String> {
    with_timeout(observer.next()).await.unwrap().map(|leader| leader.note.to_string())
}

#[tokio::test]
async fn an_observer_follows_leaders_and_notes_across_a_node_restart() {
    let mut cluster = Cluster::start(1).await;
    let (client, _) = connect(&cluster);
    let mut observer = client.observe("api");
    assert_eq!(next_note(&mut observer).await, None);
    let _unrelated = client.campaign("api2").note("elsewhere").await.unwrap();
    let ann = client.campaign("api").note("ann:1").ttl(HOUR).await.unwrap();
    assert_eq!(next_note(&mut observer).await.unwrap(), "ann:1");
    let withdrawn = tokio::spawn(client.campaign("api").note("eve:1").into_future());
    wait_for_counts(&client, "api", 1, 1).await;
    withdrawn.abort();
    wait_for_counts(&client, "api", 1, 0).await;
    let bob = tokio::spawn(client.campaign("api").note("bob:1").into_future());
    ann.set_note("ann:2").await.unwrap();
    assert_eq!(next_note(&mut observer).await.unwrap(), "ann:2");

    cluster.kill(0);
    cluster.start_node(0);
    ann.resign().await.unwrap();
    let bob = with_timeout(bob).await.unwrap().unwrap();
    let note = match next_note(&mut observer).await {
        None => next_note(&mut observer).await,
        note => note,
    };
    assert_eq!(note.unwrap(), "bob:1");
    assert_eq!(client.observe("api").next().await.unwrap().unwrap().token, bob.token());
    shell(&cluster, &format!("leasehold force-release api --token {} --reason test", bob.token()))
        .await;
    with_timeout(bob.lost()).await;
    assert_eq!(next_note(&mut observer).await, None);
}

#[tokio::test]
async fn multiple_resources_are_acquired_in_a_fixed_order_and_all_or_nothing() {
    let cluster = Cluster::start(1).await;
    let (client, _) = connect(&cluster);
    let blocker = client.acquire("b").await.unwrap();
    let all = || client.acquire_all(["c", "b", "a", "b"]);
    assert_eq!(reason(all().lock_delay(HOUR).await), "HELD");
    assert_eq!(client.list("").await.unwrap().resources.len(), 1, "nothing is left of it");

    let waiting = tokio::spawn(all().wait(HOUR).into_future());
    wait_for_counts(&client, "b", 1, 1).await;
    assert_eq!(client.get("c").await.unwrap().holder_count, 0);
    // The first lease is lost during the wait for the second.
    shell(&cluster, "leasehold force-release a --token $(leasehold get a | cut -f2) --reason test")
        .await;
    blocker.release().await.unwrap();
    let leases = with_timeout(waiting).await.unwrap().unwrap();
    assert_eq!(leases.iter().map(LeaseGuard::resource).collect::<Vec<_>>(), ["a", "b", "c"]);
    assert_eq!(client.list("").await.unwrap().resources.len(), 3);
    client.cancel(leases.get("c").unwrap().request_id()).await.unwrap();
    with_timeout(leases.lost()).await;
    assert!(matches!(leases.release().await, Err(Error::Lost(_))));
    assert_eq!(client.list("").await.unwrap().resources, []);
}

#[tokio::test]
async fn get_shows_holders_notes_lock_delays_and_the_queue() {
    let cluster = Cluster::start(1).await;
    let (client, _) = connect(&cluster);
    let slot = |holder| client.acquire("pool").slots(3).holder(holder);
    let _ann = slot("ann").note("half done").await.unwrap();
    slot("eve").lock_delay(HOUR).await.unwrap().abandon().await.unwrap();
    let _bob = slot("bob").await.unwrap();
    let _waiting = tokio::spawn(slot("cid").wait(HOUR).into_future());
    wait_for_counts(&client, "pool", 2, 1).await;
    let lines = [
        "ann\tslot 0 of 3\thalf done",
        "bob\tslot 2 of 3\t-",
        "eve\tin lock-delay: slot 1\t-",
        "cid\twaits: slot of 3\t-",
    ];
    assert_eq!(shell(&cluster, "leasehold get pool | cut -f3,6,7").await, lines.join("\n"));
    assert_eq!(shell(&cluster, "leasehold list | cut -f3,6,7").await, lines[0]);

    let many = (0..120).map(|_| client.acquire("many").slots(200).into_future());
    let many = futures_util::future::try_join_all(many).await.unwrap();
    let status = client.get("many").await.unwrap();
    assert_eq!((status.holder_count, status.other_leases.len()), (120, 100));
    let unlisted = many.iter().map(LeaseGuard::token).max().unwrap();
    shell(&cluster, &format!("leasehold renew many --token {unlisted}")).await;
}

#[tokio::test]
async fn a_shared_lease_can_be_renewed_annotated_and_released_by_request_id() {
    let cluster = Cluster::start(1).await;
    let script = r#"
        token=$(leasehold acquire file --shared --ttl 1h)
        id=$(leasehold --output json acquire file --shared --ttl 1h |
            sed 's/.*"request_id":"//; s/".*//')
        leasehold release file --token $token || echo $?
        leasehold release other --request-id $id || echo $?
        leasehold renew file --request-id $id
        leasehold set-note file reading --request-id $id
        leasehold get file | cut -f7
        leasehold release file --request-id $id
        leasehold renew file --request-id $id || echo $?
        leasehold get file | cut -f6"#;
    assert_eq!(shell(&cluster, script).await, "1\n2\n-\nreading\nreleased\n76\nshared");
}

#[tokio::test]
async fn a_command_receives_its_slot_number_and_can_write_only_to_its_own_resource() {
    let cluster = Cluster::start(1).await;
    let script = r#"
        leasehold acquire pool --slots 2 --ttl 1h > /dev/null
        leasehold lock pool --slots 2 -- sh -ec '
            echo $LEASEHOLD_SLOT $LEASEHOLD_FENCED_AS
            leasehold data put $LEASEHOLD_FENCED_AS key value
            leasehold data put pool key value || echo $?
            leasehold data put other key value || echo $?
            for verb in "put pool key value" "fence pool" "get pool key"; do
                leasehold data $verb --token $LEASEHOLD_TOKEN || echo $?
            done
            leasehold set-note pool busy
            leasehold lock inner -- printenv LEASEHOLD_SLOT || echo none'
        leasehold lock file --shared -- leasehold data put file key value || echo $?
        for verb in "get file key --default=" "list file"; do
            leasehold lock file --shared -- sh -ec '
                leasehold data $0 --token $LEASEHOLD_TOKEN
                leasehold data fence file --token $LEASEHOLD_TOKEN || echo $?
                leasehold data fence file --token $((LEASEHOLD_TOKEN - 1)) || echo $?' "$verb"
        done
        leasehold data get 'pool#1' key"#;
    assert_eq!(
        shell(&cluster, script).await,
        "1 pool#1\n2\n2\n2\n2\n2\nnone\n2\n2\n73\n2\n73\nvalue"
    );
}

#[tokio::test]
async fn the_lock_delay_applies_after_a_command_is_killed_but_not_after_a_normal_exit() {
    let cluster = Cluster::start(1).await;
    let script = r#"
        for subcommand in lock 'lock --shared' 'lock --slots=1' elect once; do
            leasehold $subcommand "$subcommand" --lock-delay 1h -- false || echo $?
            leasehold $subcommand "$subcommand" --lock-delay 1h --wait 0s -- sh -c 'kill -9 $$' ||
                echo $?
        done
        leasehold once done --lock-delay 1h -- true
        leasehold once done --lock-delay 1h --wait 0s -- false
        for word in --work-stopped ''; do
            leasehold release b --token $(leasehold acquire b --lock-delay 1h) $word
            id=$(leasehold --output json acquire c --lock-delay 1h |
                sed 's/.*"request_id":"//; s/".*//')
            leasehold release c --request-id $id $word
        done"#;
    assert_eq!(
        shell(&cluster, script).await,
        ("1\n137\n".repeat(5) + &"released\n".repeat(4)).trim_end()
    );
    let listed = connect(&cluster).0.list("").await.unwrap().resources;
    let closed: Vec<_> =
        listed.iter().map(|it| (it.resource.as_str(), it.lock_delay_count)).collect();
    let names = ["b", "c", "elect", "lock", "lock --shared", "lock --slots=1", "once"];
    assert_eq!(closed, names.map(|name| (name, 1)));
}

#[tokio::test]
async fn killed_child_processes_trigger_a_lock_delay_that_only_an_operator_can_clear() {
    let cluster = Cluster::start(1).await;
    let script = r#"
        for job in 'exit 137' 'sleep 600 & exit 0'; do
            leasehold lock a --lock-delay 1h -- sh -c "$job" || true
            token=$(leasehold get a | cut -f2)
            leasehold release a --token $token --work-stopped
            leasehold force-release a --token $token --reason test || echo $?
            leasehold force-release a --token $token --reason test --work-stopped
        done
        leasehold lock a -- echo open"#;
    assert_eq!(shell(&cluster, script).await, "was not held\n76\nreleased\n".repeat(2) + "open");
}

#[tokio::test]
async fn clearing_the_lock_delay_of_a_dead_reader_does_not_release_live_readers() {
    let cluster = Cluster::start(1).await;
    let (client, _) = connect(&cluster);
    let reader = || client.acquire("file").shared().ttl(HOUR).lock_delay(HOUR);
    let (dead, live) = (reader().await.unwrap(), reader().await.unwrap());
    dead.abandon().await.unwrap();
    let token = live.token();
    let open = format!("leasehold force-release file --token {token} --reason x --work-stopped");
    assert_eq!(shell(&cluster, &format!("{open} || echo $?")).await, "1");
    live.release().await.expect("the live reader has kept its lease");
    assert_eq!(shell(&cluster, &open).await, "released");
    drop(client.acquire("file").await.unwrap());
}

#[tokio::test]
async fn the_hint_in_a_refusal_depends_on_the_lease_kind() {
    let cluster = Cluster::start(1).await;
    let (client, _) = connect(&cluster);
    let slot = || client.acquire("pool").slots(3).ttl(HOUR);
    let held = slot().await.unwrap();
    let closed = slot().lock_delay(HOUR).await.unwrap();
    let (token, closed_token) = (held.token(), closed.token());
    closed.abandon().await.unwrap();
    let _waiting = tokio::spawn(client.acquire("pool").slots(1).wait(HOUR).into_future());
    wait_for_counts(&client, "pool", 1, 1).await;
    for (command, advice) in [
        (format!("force-release pool --token {closed_token} --reason x"), "--work-stopped"),
        (format!("force-release pool#0 --token {token} --reason x"), "pool#0 is a slot"),
        (format!("renew pool#0 --token {token}"), "pool#0 is a slot"),
        ("acquire pool --slots 3".into(), "earlier claims are queued"),
        (
            "lock two --slots 2 -- sh -c 'leasehold data list two --token $LEASEHOLD_TOKEN'".into(),
            "two#0",
        ),
    ] {
        let error = shell(&cluster, &format!("! leasehold {command} 2>&1")).await;
        assert!(error.contains(advice), "{command}: {error}");
    }
}

#[tokio::test]
async fn an_observer_warns_when_the_nodes_are_unresponsive() {
    let mut cluster = Cluster::start(1).await;
    let errors = cluster.directory().join("observer");
    let mut command = cluster.command(&["--timeout", "5s", "observe", "api"]);
    command.stdout(Stdio::piped()).stderr(File::create(&errors).unwrap());
    let mut observer = command.spawn().unwrap();
    let mut leaders = lines(&mut observer);
    assert_eq!(leaders.next().unwrap(), "-\t-\t-");
    cluster.kill(0);
    wait_for("a warning", || read_to_string(&errors).unwrap().find("may be out of date"));
    cluster.start_node(0);
    let token =
        shell(&cluster, "leasehold acquire api --holder ann --note a:1 --ttl 1h --timeout 1m")
            .await;
    assert_eq!(leaders.find(|it| !it.starts_with('-')), Some(format!("{token}\tann\ta:1")));
    observer.kill().unwrap();
    observer.wait().unwrap();
}

/// A service manager sends TERM to all processes. Then `once` sees the signal and the job's exit at
/// the same time.
#[tokio::test]
async fn once_does_not_record_a_job_if_sigterm_races_with_its_exit() {
    let cluster = Cluster::start(1).await;
    let script =
        "ONCE=$$ exec leasehold once job -- sh -c 'kill -STOP $ONCE; kill $ONCE; echo $PPID'";
    for _ in 0..5 {
        let mut once = cluster.program("sh");
        once.args(["-c", script]).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut once = once.spawn().unwrap();
        let watchdog = lines(&mut once).next().unwrap().parse().unwrap();
        wait_for("the end of the job", || (!is_running(watchdog)).then_some(()));
        kill_process(Pid::from_child(&once), Signal::CONT).unwrap();
        assert_eq!(once.wait().unwrap().code(), Some(1));
    }
}

#[tokio::test]
async fn once_warns_when_it_kills_the_leftover_processes_of_a_successful_job() {
    let cluster = Cluster::start(1).await;
    let output = cluster.cli(&["once", "job", "--", "sh", "-c", "sleep 600 & exit 0"]).await;
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && warning.contains("were stopped"), "{output:?}");
}

#[tokio::test]
async fn once_records_only_successful_jobs_and_requires_a_reachable_store() {
    let mut cluster = Cluster::start(1).await;
    let script = r#"
        leasehold once job -- false || echo $?
        for host in 1 2 3 4; do
            leasehold once job -- sh -c 'echo ran; leasehold data put job key value --sequence 1' &
        done
        wait
        leasehold once job --run tuesday -- echo tuesday
        leasehold once job -- echo never
        leasehold lock job -- leasehold data delete job once/
        leasehold once job -- echo again"#;
    assert_eq!(shell(&cluster, script).await, "1\nran\ntuesday\nagain");
    // The job succeeds, but the store refuses the completion record.
    let [started, go] = ["started", "go"].map(|name| cluster.directory().join(name));
    let job = format!("touch {started:?}; until [ -e {go:?} ]; do sleep 0.05; done; echo ran");
    let script = format!("leasehold --timeout 1m once late -- sh -c '{job}' || echo $?");
    let raise_mark = async {
        eventually("the job", async || started.exists().then_some(())).await;
        cluster.plant_mark("late", u64::MAX).await;
        std::fs::write(&go, "").unwrap();
    };
    assert_eq!(tokio::join!(shell(&cluster, &script), raise_mark).0, "ran\n73");
    cluster.kill_store();
    assert_eq!(
        shell(&cluster, "leasehold --timeout 2s once new -- echo ran || echo $?").await,
        "69"
    );
}
