//! Runs every subcommand against a cluster, and checks its output and exit status.

use std::io::{BufRead, BufReader};
use std::process::{Output, Stdio};

use crate::harness::timing::{stable_cluster, wait_for_exit_code};
use crate::harness::{
    Cluster, Options, binary, broken_outputs, closed_pipe, lines, text, wait_for, wire,
};

fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or_else(|| panic!("ended by a signal: {output:?}"))
}

fn json(output: &Output) -> serde_json::Value {
    let text = text(output);
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// The values of the fields `names`, separated by spaces.
fn fields(object: &serde_json::Value, names: &str) -> String {
    Vec::from_iter(names.split(' ').map(|name| object[name].to_string())).join(" ").replace('"', "")
}

#[tokio::test]
async fn lease_subcommands_have_the_documented_output_and_exit_codes() {
    let cluster = stable_cluster(3).await;
    let run =
        async |arguments: &[&str]| cluster.cli(&[&["--timeout=1m"], arguments].concat()).await;

    let acquired = run(&["acquire", "jobs/nightly", "--ttl", "1h"]).await;
    assert_eq!(code(&acquired), 0, "{acquired:?}");
    let token = text(&acquired);
    assert!(token.parse::<u64>().is_ok_and(|token| token > 0), "the token alone: {token:?}");

    let held = run(&["acquire", "jobs/nightly", "--ttl", "1h"]).await;
    assert_eq!(code(&held), 75, "not acquired in time: {held:?}");
    assert!(
        text(&held).is_empty() && !held.stderr.is_empty(),
        "the reason goes to stderr: {held:?}"
    );
    assert_eq!(code(&run(&["acquire", "jobs/nightly", "--wait", "300ms"]).await), 75);

    assert_eq!(code(&run(&["renew", "jobs/nightly", "--token", &token]).await), 0);
    let got = run(&["--output", "json", "get", "jobs/nightly"]).await;
    assert_eq!((code(&got), json(&got)["token"].to_string()), (0, token.clone()), "{got:?}");
    let listed = run(&["list", "jobs/"]).await;
    assert_eq!(code(&listed), 0);
    assert!(text(&listed).contains("jobs/nightly"));
    assert!(!text(&run(&["list", "elsewhere/"]).await).contains("jobs/nightly"));

    assert_eq!(code(&run(&["release", "jobs/nightly", "--token", &token]).await), 0);
    assert_eq!(
        code(&run(&["renew", "jobs/nightly", "--token", &token]).await),
        76,
        "the lease is lost"
    );
    let next = text(&run(&["acquire", "jobs/nightly"]).await);
    assert!(next.parse::<u64>().unwrap() > token.parse::<u64>().unwrap());

    let status = wait_for_exit_code(&cluster, &["status"], 0).await;
    assert!(text(&status).contains("leader"), "{status:?}");
    wait_for_exit_code(&cluster, &["--output", "json", "status"], 0).await;
    let completions = run(&["completions", "bash"]).await;
    assert!(code(&completions) == 0 && text(&completions).contains("leasehold"));

    let object = async |line: &str| {
        json(&run(&Vec::from_iter(line.split(' ').chain(["--output=json"]))).await)
    };
    let oldest = object("acquire pool --slots 3 --ttl 2h").await;
    let slot = object("acquire pool --slots 3 --ttl 1h --lock-delay 1h").await;
    assert_eq!(fields(&slot, "resource kind slot fenced_as ttl_ms"), "pool slot 1 pool#1 3600000");
    assert!(slot["valid_for_ms"].as_u64().unwrap() < 3_600_000, "{slot}");
    let lease = format!("pool --token {}", slot["token"]);
    let renewed = object(&format!("renew {lease}")).await;
    assert_eq!(fields(&renewed, "token ttl_ms"), fields(&slot, "token ttl_ms"));
    object(&format!("release {lease}")).await;
    let (pool, closed) = (object("get pool").await, object("get pool#1").await);
    assert_eq!(pool["token"], oldest["token"]);
    assert_eq!(fields(&pool, "held holder_count lock_delay_count queue_length"), "true 1 1 0");
    assert_eq!(fields(&closed, "held holder_count token"), "false 0 null");
    assert!(text(&run(&["list", "pool#1"]).await).contains("in lock-delay"));
}

#[tokio::test]
async fn acquire_returns_a_full_ttl_after_waiting() {
    let cluster = stable_cluster(1).await;
    // The claim waits for about 9 s. The assertion has a margin of 5 s, because the CLI may stall.
    assert_eq!(code(&cluster.cli(&["--timeout=1m", "acquire", "r", "--ttl", "9s"]).await), 0);
    let waiting = ["--timeout=1m", "--output=json", "acquire", "r", "--ttl=30s", "--wait=5m"];
    let lease = json(&cluster.cli(&waiting).await);
    assert!(lease["valid_for_ms"].as_u64().unwrap() > 25_000, "{lease}");
}

#[tokio::test]
async fn the_data_commands_are_fenced() {
    let cluster = Cluster::start(1).await;
    let data = async |line: &str| {
        let arguments = ["data", "--timeout=1m"].into_iter().chain(line.split(' '));
        cluster.cli(&Vec::from_iter(arguments)).await
    };
    // Each group of commands has a new lease. The store has accepted the old token before, so only
    // the high-water mark refuses it.
    let groups: [&[(&str, i32)]; 5] = [
        &[("put r k old --token NEW", 0)],
        &[("put r k new --token NEW", 0), ("put r k stale --token OLD", 73)],
        &[
            ("fence r --token NEW", 0),
            ("put r k stale --token OLD", 73),
            ("delete r k --token OLD", 73),
            ("delete r k --token NEW", 0),
            ("get r k", 1),
            ("put r k a --token NEW --if-version 0", 0),
            ("put r k b --token NEW --if-version 0", 1),
            ("append r k c --token NEW --if-version 0", 1),
            ("delete r k --token NEW --if-version 0", 1),
        ],
        &[("get r k --token NEW", 0), ("append r k d --token OLD", 73)],
        &[
            ("list r --token NEW", 0),
            ("append r k e --token OLD", 73),
            ("append r k f --token NEW", 0),
            ("append r log x --token NEW --sequence 1", 0),
            ("append r log x --token NEW --sequence 1", 0),
            ("get r k --token OLD --default none", 73),
            ("list r --token OLD", 73),
        ],
    ];
    let mut new = String::new();
    for group in groups {
        let old = std::mem::replace(&mut new, cluster.take_over("r").await.token.to_string());
        for &(line, expected) in group {
            let before = data("list r --output json").await.stdout;
            let output = data(&line.replace("OLD", &old).replace("NEW", &new)).await;
            assert_eq!(code(&output), expected, "{line}: {output:?}");
            if expected != 0 {
                assert!(!output.stderr.is_empty(), "{line}");
                assert_eq!(data("list r --output json").await.stdout, before, "{line}");
            }
        }
    }
    assert_eq!(text(&data("get r k --default none").await), "af");
    assert_eq!(text(&data("get r absent --default none").await), "none");
    assert_eq!(text(&data("list r l").await), "log");
    assert_eq!(text(&data("list r").await), "k\nlog");
    let entry = json(&data("get r log --output json").await);
    assert_eq!(fields(&entry, "value token"), format!("x {new}"));
    let token = cluster.take_over("r").await.token.to_string();
    let swap =
        |version| format!("put r log y --token {token} --output json --if-version {version}");
    let written = json(&data(&swap(&entry["version"])).await);
    assert_eq!(code(&data(&swap(&entry["version"])).await), 1);
    assert_eq!(code(&data(&swap(&written["revision"])).await), 0);
    let script = r"for verb in put append; do
        printf '\377\n' | leasehold data $verb r bytes - --token $0 --timeout 1m; done";
    assert!(cluster.program("sh").args(["-ec", script, &token]).status().unwrap().success());
    assert_eq!(data("get r bytes").await.stdout, b"\xff\n\xff\n");
    assert_eq!(fields(&json(&data("get r bytes --output json").await), "value"), "[255,10,255,10]");
    let mut unread = cluster.command(&["data", "get", "r", "k", "--timeout=1m"]);
    assert_eq!(code(&unread.stdout(closed_pipe()).output().unwrap()), 1);
}

#[tokio::test]
async fn watch_prints_events_as_they_come() {
    let cluster = Cluster::start(1).await;
    let mut watch = cluster
        .command(&["--output", "json", "watch", "seen/"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let stdout = BufReader::new(watch.stdout.take().unwrap());
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for line in stdout.lines().map_while(Result::ok) {
            let _ = sender.send(line);
        }
    });
    // Creates events until the watch prints one, because a watch does not see events before its
    // start.
    let mut at = 0;
    let line = loop {
        at += 1;
        let acquired = cluster.cli(&["acquire", &format!("seen/{at}"), "--ttl", "1h"]).await;
        assert_eq!(code(&acquired), 0);
        if let Ok(line) = receiver.recv_timeout(std::time::Duration::from_millis(200)) {
            break line;
        }
        assert!(at < 200, "the watch saw nothing");
    };
    let event: serde_json::Value = serde_json::from_str(&line).unwrap();
    assert!(event["resource"].as_str().unwrap().starts_with("seen/"), "{event}");
    assert!(event["revision"].as_u64().unwrap() > 0, "{event}");
    assert!(event["time"].as_str().unwrap().ends_with('Z'), "{event}");
    watch.kill().unwrap();
    watch.wait().unwrap();

    let script = "printenv LEASEHOLD_TOKEN; leasehold lock other printenv LEASEHOLD_TOKEN";
    let job = ["lock", "pool", "--slots=2", "--holder=ann", "sh", "-c", script];
    let tokens = text(&cluster.cli(&job).await);
    let (token, nested) = tokens.split_once('\n').unwrap();
    assert!(nested.parse::<u64>().unwrap() > token.parse().unwrap(), "{tokens}");
    let mut revision = event["revision"].to_string();
    // Each watch resumes after the revision that the previous one has printed.
    for kind in ["granted", "released"] {
        let mut watch = cluster.command(&["watch", "pool", "--after", &revision]);
        let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
        let line = lines(&mut watch).next().unwrap();
        watch.kill().unwrap();
        watch.wait().unwrap();
        assert!(line.ends_with(&format!("\t{kind}\tpool\t{token}\tann\tslot 0 of 2\t-")), "{line}");
        revision = line.split('\t').nth(1).unwrap().to_owned();
    }
}

#[tokio::test]
async fn status_distinguishes_a_missing_member_from_a_lost_quorum() {
    let mut cluster = Cluster::start(3).await;
    let table = text(&wait_for_exit_code(&cluster, &["status"], 0).await);
    assert!(table.contains("leader"), "{table}");

    let leader = cluster.wait_for_leader().await;
    let [first, second] = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.kill(first);
    let stderr =
        String::from_utf8(wait_for_exit_code(&cluster, &["status"], 1).await.stderr).unwrap();
    let refused = format!("{} (connection refused)", cluster.address(first));
    assert!(
        stderr.contains("1 of 3 nodes does not respond") && stderr.contains(&refused),
        "{stderr}"
    );
    // One address is enough, because the CLI learns the other addresses from that node.
    let status = ["status", "--endpoints", cluster.address(leader)];
    let stderr = String::from_utf8(wait_for_exit_code(&cluster, &status, 1).await.stderr).unwrap();
    assert!(stderr.contains(&refused), "{stderr}");

    cluster.kill(second);
    let mut last = String::new();
    wait_for("the leader to give up", || {
        let output = cluster.command(&["status"]).output().unwrap();
        last = String::from_utf8(output.stderr.clone()).unwrap();
        (code(&output) == 69 && !text(&output).contains("leader ")).then_some(())
    });
    assert!(last.contains("2 of 3 nodes do not respond"), "{last}");

    // `acquire` prints the same advice twice: while it retries, and when it fails.
    let acquire = cluster.cli(&["acquire", "r", "--timeout", "6s"]).await;
    let stderr = String::from_utf8(acquire.stderr.clone()).unwrap();
    assert_eq!(
        (code(&acquire), stderr.matches("2 of 3 nodes do not respond").count()),
        (69, 2),
        "{stderr}"
    );
    assert!(stderr.contains("still trying"), "{stderr}");
}

/// Starts a load balancer that forwards each connection to the next of `backends`, after `delay`.
/// Returns its address.
async fn balancer(backends: Vec<String>, delay: std::time::Duration) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for backend in backends.into_iter().cycle() {
            let (mut client, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                let mut server = tokio::net::TcpStream::connect(backend).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_a_slow_load_balancer_only_a_hung_node_is_reported_as_down() {
    let node_keys = "advertise_client_address = \"127.0.0.1:9\"".to_owned();
    let cluster = Cluster::start_with(3, Options { node_keys, ..Options::default() }).await;
    let nodes =
        |first: usize| (first..first + 3).map(|at| cluster.address(at % 3).to_owned()).collect();
    let slow = balancer(nodes(0), std::time::Duration::from_millis(2_500)).await;
    let (status, health) =
        (["status", "--endpoints", &slow, "--timeout=30s"], ["health", &slow, "--timeout=30s"]);
    let (status, health) = tokio::join!(cluster.cli(&status), cluster.cli(&health));
    assert_eq!((code(&status), code(&health)), (0, 0), "{status:?} {health:?}");
    assert_eq!(text(&status).matches("(up)").count(), 2, "{status:?}");
    assert!(text(&status).contains("running, but cannot be checked from here"), "{status:?}");
    assert!(text(&status).contains("warning: the response from node-"), "{status:?}");

    let hung = (cluster.wait_for_leader().await + 1) % 3;
    let quick = balancer(nodes(hung), std::time::Duration::ZERO).await;
    cluster.pause(hung);
    // The timeout is so long that a command that waited for the hung node would never end.
    let status =
        wait_for_exit_code(&cluster, &["status", "--endpoints", &quick, "--timeout=1h"], 1).await;
    cluster.resume(hung);
    let stderr = String::from_utf8_lossy(&status.stderr);
    assert!(stderr.contains("1 of 3 nodes does not respond"), "{status:?}");
    let settings = cluster.cli(&["cluster", "set", "--endpoints", &quick, "--timeout=30s"]).await;
    assert_eq!(code(&settings), 0, "{settings:?}");
}

#[tokio::test]
async fn waiting_for_the_first_leader_respects_the_timeout() {
    let cluster = Cluster::start(1).await;
    let output = cluster.cli(&["observe", "r", "--first", "--timeout", "8s"]).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(code(&output) == 69 && stderr.contains("no leader of r"), "{output:?}");
}

#[tokio::test]
async fn health_checks_only_the_given_server() {
    let mut cluster = stable_cluster(3).await;
    let leader = cluster.wait_for_leader().await;
    let store = cluster.store_address().to_owned();
    for address in [cluster.address(leader), &store] {
        wait_for_exit_code(&cluster, &["health", address], 0).await;
    }
    let dead = (leader + 1) % 3;
    cluster.kill(dead);
    wait_for_exit_code(&cluster, &["health", cluster.address(leader)], 0).await;
    let output = cluster.cli(&["health", cluster.address(dead)]).await;
    assert_eq!(code(&output), 69);
    assert!(String::from_utf8_lossy(&output.stderr).contains("connection refused"), "{output:?}");
}

#[tokio::test]
async fn a_token_renews_and_releases_only_its_own_resource() {
    let cluster = Cluster::start(1).await;
    let first = text(&cluster.cli(&["acquire", "mine", "--ttl", "1h"]).await);
    let other = text(&cluster.cli(&["acquire", "other", "--ttl", "1h"]).await);
    let renewed = cluster.cli(&["renew", "mine", "--token", &other]).await;
    assert_eq!(code(&renewed), 76, "{renewed:?}");
    let hour = std::time::Duration::from_secs(3_600);
    let queued = wire::acquire_waiting("other", "next", hour, hour);
    let id = String::from_iter(queued.request_id.iter().map(|byte| format!("{byte:02x}")));
    let renew = ["renew", "other", "--request-id", &id];
    let refused = tokio::select! {
        answer = cluster.acquire(queued) => panic!("the claim should wait: {answer:?}"),
        output = wait_for_exit_code(&cluster, &renew, 1) => output,
    };
    assert!(String::from_utf8_lossy(&refused.stderr).contains("still waiting"), "{refused:?}");
    let with_token = |arguments: &[&str]| {
        let mut command = cluster.command(arguments);
        code(&command.env("LEASEHOLD_TOKEN", &first).output().unwrap())
    };
    assert_eq!(with_token(&["renew", "mine"]), 0);
    assert_eq!(with_token(&["release", "mine"]), 0);
    assert_eq!(with_token(&["renew", "mine"]), 76, "it was released");

    // Inside `lock`, an explicit lease takes precedence over the one in the environment.
    let id = fields(
        &json(&cluster.cli(&["--output=json", "acquire", "file", "--shared", "--ttl=1h"]).await),
        "request_id",
    );
    let script = format!(
        "leasehold set-note other text; echo $?
        leasehold set-note other text --request-id {id}; echo $?
        leasehold renew other --request-id {id}; echo $?
        leasehold set-note file first --request-id {id}
        leasehold set-note file second
        leasehold get file | cut -f7
        leasehold release file --request-id {id}
        leasehold release file --request-id {id}
        leasehold set-note file text --request-id {id}; echo $?
        export LEASEHOLD_RESOURCE=other LEASEHOLD_TOKEN={other}
        leasehold data fence other; echo $?
        leasehold data fence file; echo $?
        leasehold set-note other text; echo $?"
    );
    let output = cluster.cli(&["lock", "file", "--shared", "sh", "-c", &script]).await;
    let expected = "2 2 2 first second released was not held 76 0 2 2";
    assert_eq!(text(&output).replace('\n', " "), expected, "{output:?}");
}

#[tokio::test]
async fn a_lease_whose_token_cannot_be_printed_is_released() {
    let cluster = Cluster::start(1).await;
    for stdout in broken_outputs() {
        let mut acquire = cluster.command(&["--timeout", "6s", "acquire", "r", "--ttl", "1h"]);
        acquire.arg("--lock-delay=1h");
        let acquired = acquire.stdout(stdout).output().unwrap();
        assert_eq!(code(&acquired), 1, "{acquired:?}");
        assert_eq!(code(&cluster.cli(&["lock", "r", "true"]).await), 0, "nobody holds it");
    }
}

#[tokio::test]
async fn dev_runs_a_command_against_a_cluster_and_exits_with_its_status() {
    let run = |script: &str| {
        std::process::Command::new(binary())
            .args(["dev", "--", "sh", "-c", script])
            .env("LEASEHOLD", binary())
            // The settings of another server must not leak into the development cluster.
            .env("LEASEHOLD__DATA_DIR", "/dev/null")
            .envs([("LEASEHOLD_CA", "/dev/null"), ("LEASEHOLD_BEARER_FILE", "/dev/null")])
            .output()
            .unwrap()
    };
    // A second `dev` cannot use the directory, and a signal to `dev` reaches the command.
    let output = run(r#"
        "$LEASEHOLD" dev --data-dir "$LEASEHOLD_DATA_DIR" true 2>&1 | grep -q another || exit
        echo "$LEASEHOLD_UI" | grep -Eq '#key=.{32}' || exit
        "$LEASEHOLD" acquire from/dev || exit
        sleep 60 > /dev/null 2>&1 &
        trap 'kill $!; exit 7' TERM; kill $PPID; wait"#);
    assert_eq!(code(&output), 7, "{output:?}");
    assert!(
        text(&output).lines().last().is_some_and(|line| line.parse::<u64>().is_ok()),
        "{output:?}"
    );
    let two = run("first=$(\"$LEASEHOLD\" acquire a) && \
         \"$LEASEHOLD\" release a --token $first && second=$(\"$LEASEHOLD\" acquire a) && \
         test \"$second\" -gt \"$first\" && \
         \"$LEASEHOLD\" data put a k v2 --token $second && \
         \"$LEASEHOLD\" data put a k v1 --token $first; \
         test $? -eq 73 && test \"$(\"$LEASEHOLD\" data get a k)\" = v2");
    assert_eq!(code(&two), 0, "{two:?}");
}

#[tokio::test]
async fn tokens_in_dev_mode_have_production_size_and_increase_across_restarts_and_clusters() {
    let directory = tempfile::tempdir().unwrap();
    let mut last = 1 << 50;
    for (start, data) in ["kept", "kept", "kept", "new"].into_iter().enumerate() {
        let output = std::process::Command::new(binary())
            .args(["dev", "--data-dir"])
            .arg(directory.path().join(data))
            .args(["--", "sh", "-c", &format!("exec \"$LEASEHOLD\" acquire r{start} --wait 30s")])
            .env("LEASEHOLD", binary())
            .output()
            .unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
        let printed = text(&output);
        let token: u64 = printed
            .lines()
            .last()
            .and_then(|line| line.parse().ok())
            .unwrap_or_else(|| panic!("{output:?}"));
        assert!(token > last, "{token} after {last}");
        last = token;
    }
}

#[test]
fn a_controlled_dev_cluster_refuses_bad_commands_and_runs_until_its_input_ends() {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    let mut dev = std::process::Command::new(binary());
    dev.args(["dev", "--control"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut dev = dev.spawn().unwrap();
    let (mut input, mut replies) = (dev.stdin.take().unwrap(), lines(&mut dev));
    let [_, endpoint, _, store]: [String; 4] =
        serde_json::from_str(&replies.next().unwrap()).unwrap();
    let mut connection = TcpStream::connect(endpoint).unwrap();
    for (command, status, words) in [
        (&b"\xff"[..], "refused", "no JSON array"),
        (b"", "refused", "no JSON array"),
        (br#"["revoke"]"#, "refused", "is no command; send"),
        (br#"["revoke",""]"#, "refused", "resource"),
        (br#"["revoke","free"]"#, "ok", ""),
        (br#"["end-others","a#1","rival"]"#, "ok", r#""a","2","a#1""#),
        (br#"["cut-off"]"#, "ok", ""),
    ] {
        input.write_all(&[command, b"\n"].concat()).unwrap();
        let reply = replies.next().unwrap();
        assert!(reply.starts_with(&format!("[{status:?}")) && reply.contains(words), "{reply}");
    }
    connection.read_to_end(&mut Vec::new()).unwrap();
    drop(input);
    assert!(dev.wait().unwrap().success());
    TcpStream::connect(store).unwrap_err();
}

#[tokio::test]
async fn dev_without_a_command_cleans_up_when_it_is_killed() {
    let mut dev = std::process::Command::new(binary())
        .arg("dev")
        .stdout(Stdio::piped())
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    let mut printed = lines(&mut dev);
    let line =
        printed.find(|line| line.contains("LEASEHOLD_ENDPOINTS=")).expect("says what to type next");
    let endpoints = line.split_once("LEASEHOLD_ENDPOINTS=").unwrap().1;
    let endpoints = endpoints.trim_matches(|c| c == '"' || c == '\'').to_owned();
    let ports: Vec<&str> = endpoints.split(',').collect();
    assert_eq!(ports.len(), 3);
    dev.kill().unwrap();
    dev.wait().unwrap();
    for address in ports {
        wait_for("the nodes to end with their parent", || {
            std::net::TcpStream::connect(address).is_err().then_some(())
        });
    }
}
