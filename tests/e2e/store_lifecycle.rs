//! Tests that the fence fails closed when disks are wiped or rolled back, and that pruning bounds a
//! store's size.

use std::fs;

use leasehold_api::pb::store::v1::StatusRequest;
use leasehold_testkit::free_address;

use crate::harness::timing::{eventually, wait_for_status};
use crate::harness::wire::{store_status, write};
use crate::harness::{Cluster, Options, wait_for};

/// Runs a command that must exit with this code. Returns all that it has printed.
async fn run(cluster: &Cluster, code: i32, line: &str) -> String {
    let line = format!("--timeout 30s {line}");
    let output = cluster.cli(&line.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

async fn acquire(cluster: &Cluster, line: &str) -> u64 {
    let printed = run(cluster, 0, &format!("acquire {line} --ttl 1h")).await;
    printed.lines().next().unwrap().parse().unwrap()
}

/// Cuts the store off from its cluster, so that it cannot prune by itself.
async fn isolate_store(cluster: &Cluster) {
    cluster.connect_store_to(&free_address().to_string()).await;
}

async fn wipe_store(cluster: &mut Cluster) {
    cluster.kill_store();
    cluster.store().wipe().unwrap();
    cluster.start_store();
    cluster.wait_for_store().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_fails_for_an_unbound_store_and_for_a_cluster_whose_disk_was_rolled_back() {
    let mut cluster = Cluster::start(1).await;
    // Uses a separate cluster, because the watcher of the first node would report the reused token
    // as a violation.
    let node = cluster.start_new_node();
    let at = format!("--endpoints {}", cluster.address(node));
    cluster.store().set_variable("LEASEHOLD_ENDPOINTS", cluster.address(node));
    wipe_store(&mut cluster).await;
    run(&cluster, 0, &format!("health {}", cluster.store_address())).await;
    for line in ["data get job key", "once other -- true", "data prune job", "status"] {
        let line = format!("--endpoints {} {line}", cluster.address(0));
        let printed = run(&cluster, 69, &line).await;
        assert!(printed.contains("mount its newest volume"), "{line}: {printed}");
    }
    // A dead store makes `init` fail, but only after it has bound the other store.
    let stores = format!("--store {},{}", free_address(), cluster.store_address());
    // The tokens are ahead of the clock, so that a new leader skips none.
    let nodes = format!("--single {} --above {}", cluster.address(node), 1_u64 << 52);
    let init = format!("{at} {stores} --timeout 3s cluster init --skip-wait {nodes}");
    let binds = async || {
        let output = cluster.cli(&Vec::from_iter(init.split(' '))).await;
        assert_eq!(output.status.code(), Some(69), "{output:?}");
        store_status(cluster.store_address()).await.filter(|it| !it.cluster_id.is_empty())
    };
    eventually("init to bind the store", binds).await;
    let (data, snapshot) = (cluster.nodes[node].data.clone(), cluster.directory().join("snapshot"));
    cluster.kill(node);
    fs::create_dir(&snapshot).unwrap();
    for file in fs::read_dir(&data).unwrap().flatten() {
        fs::copy(file.path(), snapshot.join(file.file_name())).unwrap();
    }
    cluster.start_node(node);
    let token = acquire(&cluster, &format!("job {at}")).await;
    let put = |value| format!("data put job key {value} --token {token} --sequence 1");
    run(&cluster, 0, &put("first")).await;

    // The node must not acknowledge what it writes to its deleted files.
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&snapshot, &data).unwrap();
    let lost = cluster
        .cli(&["acquire", "lost", "--timeout=2s", "--endpoints", cluster.address(node)])
        .await;
    assert_eq!(lost.status.code(), Some(69), "{lost:?}");
    wait_for("the node to stop", || cluster.ended(node));
    assert!(cluster.log(node).contains("no longer the file"), "{}", cluster.log(node));

    cluster.start_node(node);
    wait_for_status(&cluster, node, |status| status.leader_id != 0).await;
    assert!(run(&cluster, 69, &format!("{at} status")).await.contains("cluster restore"));
    assert_eq!(acquire(&cluster, &format!("job {at}")).await, token);
    assert!(run(&cluster, 73, &put("second")).await.contains("another write"));

    // The dead store does not hide the marks of the other one. The short timeout can need a retry.
    assert!((0..10).any(|_| {
        cluster.start_wiped(node);
        let output = cluster.command(&Vec::from_iter(init.split(' '))).output().unwrap();
        String::from_utf8_lossy(&output.stderr).contains("has seen the token")
    }));
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_frees_resource_capacity_without_fencing_out_current_holders() {
    let options = Options { store_config: "resources_max = 10".into(), ..Options::default() };
    let cluster = Cluster::start_with(1, options).await;
    let fence = |resource: &str, token| format!("data fence {resource} --token {token}");
    let leader = acquire(&cluster, "leader").await;
    run(&cluster, 0, &fence("leader", leader)).await;
    let mut orders = Vec::new();
    for order in ["order/1", "order/2", "order/3", "order/4"] {
        let token = acquire(&cluster, order).await;
        run(&cluster, 0, &fence(order, token)).await;
        orders.push((order, token));
    }
    let slot = acquire(&cluster, "order/pool --slots 2 --holder ann").await;
    assert!(run(&cluster, 1, &fence("order/pool#0", slot)).await.contains("data prune"));
    acquire(&cluster, "order/pool --slots 2").await;
    for younger in ["order/a", "order/z"] {
        acquire(&cluster, younger).await;
    }

    isolate_store(&cluster).await;
    for (order, token) in orders {
        run(&cluster, 0, &format!("release {order} --token {token}")).await;
    }
    run(&cluster, 2, "data prune order/pool#").await;
    let pruned = run(&cluster, 0, "data prune order/").await;
    let floor = format!("is {slot}, limited by the lease of \"ann\" on order/pool");
    assert!(pruned.starts_with("4 marks deleted") && pruned.contains(&floor), "{pruned}");
    run(&cluster, 73, &fence("order/4", slot - 1)).await;
    cluster.connect_store_to(&cluster.endpoints()).await;
    let order = "lock order/5 -- leasehold data fence order/5".to_owned();
    for line in [fence("order/pool#0", slot), fence("leader", leader), order, "status".into()] {
        run(&cluster, 0, &line).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_deletes_and_counts_the_marks_of_every_page() {
    let cluster = &Cluster::start(1).await;
    let token = acquire(cluster, "job").await;
    isolate_store(cluster).await;
    // A page has 1,000 marks. Every 100th resource has data, so its mark is kept.
    let writes = (0..1_100).map(|number| {
        let mut request = write(&format!("order/{number:04}"), token, 1, "key", "value");
        if number % 100 != 0 {
            request.mutations.clear();
        }
        request
    });
    cluster.plant_writes(writes).await;
    let pruned = run(cluster, 0, "data prune order/").await;
    assert!(pruned.starts_with("1089 marks deleted, 11 kept"), "{pruned}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_mark_fails_if_the_floor_still_refuses_the_newest_token() {
    let options =
        Options { store_config: format!("floor = {}", 1_u64 << 62), ..Options::default() };
    let cluster = Cluster::start_with(1, options).await;
    assert!(run(&cluster, 73, "data reset-mark job").await.contains("too small"));
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_mark_fails_if_the_mark_changes_while_it_acquires_the_lease() {
    let cluster = Cluster::start(1).await;
    let token = acquire(&cluster, "job").await;
    let forged = 2 * token;
    cluster.plant_mark("job", forged).await;
    let raise_mark = async {
        wait_for_status(&cluster, 0, |status| status.claims == 2).await;
        cluster.plant_mark("job", forged + 1).await;
        run(&cluster, 0, &format!("release job --token {token}")).await;
    };
    let reset = cluster.cli(&["data", "reset-mark", "job", "--timeout=2m", "--output=json"]);
    let (reset, ()) = tokio::join!(reset, raise_mark);
    assert!(String::from_utf8_lossy(&reset.stderr).contains("MARK_CHANGED"), "{reset:?}");
    assert_eq!(cluster.mark_of("job").await, forged + 1);
}

#[tokio::test]
async fn no_command_binds_or_changes_one_of_two_unrelated_stores() {
    let (mut first, mut second) = (Cluster::start(1).await, Cluster::start(1).await);
    for cluster in [&mut first, &mut second] {
        cluster.kill_store();
        cluster.store().wipe().unwrap();
        cluster.start_store();
        cluster.wait_for_store().await;
    }
    let id = first.nodes[0].status().await.unwrap().cluster_id;
    let stores = format!("--store={},{}", first.store_address(), second.store_address());
    for line in [
        format!("cluster init --single {}", first.address(0)),
        format!("data adopt {id}"),
        "data prune r".to_owned(),
        "data lower-floor --mistyped".to_owned(),
        "data backup -".to_owned(),
    ] {
        let output = first.cli(&Vec::from_iter(line.split(' ').chain([&*stores]))).await;
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains("same database"), "{line}: {stderr}");
    }
    for cluster in [first, second] {
        let status = cluster.store_client().status(StatusRequest::default()).await.unwrap();
        assert_eq!(status.get_ref().cluster_id, "");
    }
}
