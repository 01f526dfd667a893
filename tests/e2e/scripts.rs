//! Tests of the CLI as cron jobs and shell scripts use it.

use crate::harness::timing::stable_cluster;
use crate::harness::{Cluster, text};

/// Runs a script. Returns its exit code, and its stdout and stderr together.
fn sh(cluster: &Cluster, script: &str) -> (i32, String) {
    let mut shell = cluster.program("sh");
    shell.args(["-ec", &format!("exec 2>&1\n{script}")]).current_dir(cluster.directory());
    let output = shell.output().unwrap();
    (output.status.code().unwrap(), text(&output))
}

fn assert_says(cluster: &Cluster, script: &str, code: i32, words: &str) {
    let (status, said) = sh(cluster, script);
    assert!(status == code && said.contains(words), "{script}: {status}: {said}");
}

#[tokio::test]
async fn an_expected_skip_is_reported_only_on_a_terminal() {
    let cluster = stable_cluster(1).await;
    sh(&cluster, "leasehold acquire held --ttl 1h --holder ann; leasehold once done true");
    for (line, code, words) in [
        ("lock held -E 0", 0, "ann"),
        ("lock held -E 200", 200, "ann"),
        ("once held --wait 10ms -E 0", 0, "ann"),
        ("once done", 0, "already done"),
    ] {
        assert_eq!(sh(&cluster, &format!("leasehold {line} false")), (code, String::new()));
        let script = format!("launch terminal sh -c 'leasehold {line} false 2>&1'");
        let (_, said) = sh(&cluster, &script);
        assert!(said.contains(words), "{line}: {said}");
    }
    assert_says(&cluster, "leasehold lock held true", 75, "ann");
    assert_says(&cluster, "leasehold --output json lock held -E 0 true", 0, "\"exit\":0");
    cluster.pause(0);
    assert_says(&cluster, "leasehold lock held -E 0 --timeout 1s true", 69, "leasehold: ");
    cluster.resume(0);
}

#[tokio::test]
async fn dev_greets_with_its_addresses_only_on_a_terminal() {
    let cluster = stable_cluster(1).await;
    let dev =
        "leasehold dev --nodes 1 -- printenv LEASEHOLD_ENDPOINTS LEASEHOLD_STORE LEASEHOLD_UI";
    let (code, said) = sh(&cluster, dev);
    assert_eq!((code, said.lines().count()), (0, 3), "{said}");

    let (_, said) = sh(&cluster, &format!("launch terminal sh -c '{dev} 2>&1'"));
    let lines = Vec::from_iter(said.lines().map(str::trim));
    let [greeting, nodes, store, ui, printed @ ..] = &lines[..] else { panic!("{said}") };
    assert!(greeting.contains("until printenv exits"), "{said}");
    assert_eq!([nodes, store, ui].map(|line| line.rsplit(' ').next().unwrap()), printed, "{said}");
}

#[tokio::test]
async fn successful_backups_write_nothing_to_a_stderr_that_is_no_terminal() {
    let cluster = stable_cluster(1).await;
    let script =
        "mkdir backups; for kind in cluster data; do for to in backups $kind.b $kind.b -; do
        leasehold $kind backup $to > stdout; done; done";
    assert_eq!(sh(&cluster, script), (0, String::new()));
}

#[tokio::test]
async fn shell_code_in_place_of_a_program_gets_a_hint() {
    let cluster = stable_cluster(1).await;
    assert_says(&cluster, "leasehold lock r -- 'true && true'", 127, "`sh -c 'true && true'`");
    assert_says(&cluster, "leasehold lock r -c 'true && true'", 2, "-- sh -c 'CODE'");
    assert!(!sh(&cluster, "leasehold lock r -- ./missing").1.contains("sh -c"));
}

#[tokio::test]
async fn a_suggested_command_works_when_it_is_pasted_for_any_name() {
    let cluster = stable_cluster(1).await;
    for name in ["-x", "--help", "it's $(false) *", "#a;b"] {
        let run = |line: &str| {
            let arguments = Vec::from_iter(line.split(' ').chain(["--", name]));
            cluster.command(&arguments).output().unwrap()
        };
        let token = text(&run("acquire --ttl 1h"));
        run(&format!("release --token {token}"));
        let refusal = String::from_utf8(run(&format!("revoke --reason x --token {token}")).stderr);
        let refusal = refusal.unwrap();
        let suggested = refusal.split('`').nth(1).expect(&refusal);
        assert_eq!(sh(&cluster, suggested), (0, format!("{name}\t-\t-\t-\t0")), "{suggested}");
    }
}

#[tokio::test]
async fn a_grant_from_a_file_with_crlf_is_trimmed_or_refused_but_never_ignored() {
    let cluster = stable_cluster(1).await;
    let grant = r#"leasehold lock r sh -ec 'cr=$(printf "\r")"#;
    let script = format!(
        "{grant}; unset LEASEHOLD_ENCLOSING
        export LEASEHOLD_TOKEN=$LEASEHOLD_TOKEN$cr LEASEHOLD_PROOF=$LEASEHOLD_PROOF$cr
        leasehold data put r k v; leasehold renew r > /dev/null; leasehold data get r k'"
    );
    assert_eq!(sh(&cluster, &script), (0, "v".to_owned()));
    for name in ["LEASEHOLD_TOKEN", "LEASEHOLD_RESOURCE"] {
        let script = format!("{grant}; {name}=r$cr leasehold data get r k'");
        assert_says(&cluster, &script, 2, name);
    }
}

#[tokio::test]
async fn an_address_as_an_argument_follows_the_rules_for_endpoints() {
    let cluster = stable_cluster(1).await;
    let node = cluster.address(0);
    for command in ["health", "cluster init --single", "cluster add", "cluster readdress"] {
        assert_says(&cluster, &format!("leasehold {command} ' HTTP://{node}/,\r'"), 0, "");
        assert_says(&cluster, &format!("leasehold {command} https://{node}"), 2, "TLS");
        for bad in [format!("ftp://{node}"), format!("{node}/a"), format!("a:secret@{node}")] {
            let (code, said) = sh(&cluster, &format!("leasehold {command} {bad}"));
            assert!(code == 2 && said.contains("host:port") && !said.contains("secret"), "{said}");
        }
    }
    let (code, said) = sh(&cluster, &format!("leasehold status --endpoints HTTP://{node}/"));
    assert!(code == 0 && !said.contains(&format!("{node}/")), "{said}");
    assert_says(&cluster, &format!("leasehold health {node},{node}"), 2, "one host:port");
}
