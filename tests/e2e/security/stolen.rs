//! Tests of what an operator does after a theft: tracing a principal, and revoking its leases. Also
//! tests the messages that send an operator to the access file.

use std::process::Output;

use serde_json::Value;

use super::SecurityFiles;
use crate::harness::timing::stable_cluster_with;
use crate::harness::{Cluster, launch, text};

struct Teams {
    files: SecurityFiles,
    cluster: Cluster,
}

impl Teams {
    /// `ann` is the operator. `bob` may hold and inspect `jobs/`.
    async fn start() -> Self {
        let files = SecurityFiles::new();
        Self { cluster: stable_cluster_with(1, files.options()).await, files }
    }

    async fn run(&self, client: &str, line: &str) -> Output {
        self.files.cli(&self.cluster, client, &Vec::from_iter(line.split(' '))).await
    }

    async fn ok(&self, client: &str, line: &str) -> String {
        let output = self.run(client, line).await;
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output)
    }

    /// The holders of the leases that are revoked and still held, sorted.
    async fn revoked(&self) -> Vec<String> {
        let history = self.ok("ann", "--output json history --principal *").await;
        let history: Value = serde_json::from_str(&history).unwrap();
        let claims = history["claims"].as_array().unwrap().iter();
        let revoked = claims.filter(|it| it["explanation"].as_str().unwrap().contains("revoked"));
        let mut holders = Vec::from_iter(revoked.map(|it| it["holder"].as_str().unwrap().into()));
        holders.sort();
        holders
    }

    /// Runs a command of the operator in a terminal, and returns its stderr.
    fn answer(&self, line: &str, typed: &str) -> String {
        let mut terminal = self.cluster.program(launch());
        terminal.envs(self.files.credentials("ann")).env("TYPED", typed);
        stderr(&terminal.args(["terminal", "leasehold"]).args(line.split(' ')).output().unwrap())
    }
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[tokio::test]
async fn the_history_and_a_watch_name_the_principal_only_to_a_client_that_may_force() {
    let teams = Teams::start().await;
    teams.ok("bob", "lock jobs/ended --holder ann -- true").await;
    teams.ok("ann", "lock jobs/other --holder honest -- true").await;
    teams.ok("bob", "acquire jobs/live --holder ann --ttl 1h").await;

    for name in ["jobs/ended", "jobs/live"] {
        assert!(teams.ok("ann", &format!("history {name}")).await.contains("cn:bob"));
    }
    let (ann, mut others) = (teams.files.client(&teams.cluster, "ann"), Vec::new());
    for number in 0..101 {
        others.push(ann.acquire(&format!("a/{number}")).await.unwrap());
    }
    let of_bob = teams.ok("ann", "history --principal cn:bob").await;
    assert_eq!((of_bob.matches("cn:bob").count(), of_bob.contains("honest")), (2, false));
    assert!(!teams.ok("bob", "--output json history jobs/").await.contains("cn:"));
    assert_eq!(teams.run("bob", "history jobs/ --principal cn:ann").await.status.code(), Some(77));

    for (client, expected) in [("ann", "cn:bob"), ("bob", "")] {
        let client = teams.files.client(&teams.cluster, client);
        let mut watch = client.watch("jobs/", None).await.unwrap();
        teams.ok("bob", "lock jobs/watched -- true").await;
        for _grant_and_release in 0..2 {
            assert_eq!(watch.next().await.unwrap().unwrap().principal.as_str(), expected);
        }
    }
}

#[tokio::test]
async fn revoke_lists_the_leases_of_a_principal_and_revokes_them_only_after_a_confirmation() {
    let teams = Teams::start().await;
    for (client, line) in [
        ("bob", "jobs/a --holder b1"),
        ("bob", "jobs/pool --holder b2 --slots 3"),
        ("bob", "jobs/pool --holder b3 --slots 3"),
        ("ann", "jobs/pool --holder a1 --slots 3"),
        ("bob", "jobs/read --holder b4 --shared"),
        ("ann", "jobs/read --holder a2 --shared"),
        ("ann", "jobs/b --holder a3"),
        ("ann", "jobs2/b --holder a4"),
    ] {
        teams.ok(client, &format!("acquire {line} --ttl 1h")).await;
    }
    let revoke = "revoke --principal cn:bob --reason theft --no-wait";
    let unconfirmed = teams.run("ann", revoke).await;
    let shown = stderr(&unconfirmed);
    assert_eq!((unconfirmed.status.code(), shown.matches("cn:bob").count()), (Some(2), 4));
    assert!(shown.contains("1 more readers") && shown.contains("revoke 5 leases"), "{shown}");
    for typed in ["\n", "no\n"] {
        assert!(teams.answer(revoke, typed).contains("nothing was revoked"));
    }
    let denied = teams.run("bob", "revoke --prefix jobs/ --reason theft --yes").await;
    assert_eq!((denied.status.code(), teams.revoked().await), (Some(77), vec![]));

    teams.answer(revoke, "y\n");
    assert_eq!(teams.revoked().await, ["a2", "b1", "b2", "b3", "b4"]);
    let lines =
        teams.ok("ann", "--output json revoke --prefix jobs/ --reason r --yes --no-wait").await;
    assert_eq!(lines.matches(r#""ended":false"#).count(), 6, "{lines}");
    assert_eq!(teams.revoked().await, ["a1", "a2", "a3", "b1", "b2", "b3", "b4"]);
}

#[tokio::test]
async fn revoke_waits_for_the_end_of_all_leases_and_refuses_a_selection_that_is_a_mistake() {
    let teams = Teams::start().await;
    let holder = teams.files.client(&teams.cluster, "bob");
    let (one, other) = (holder.acquire("jobs/a").await, holder.acquire("jobs/b").await);
    let [one, other] = [one, other].map(async |lease| {
        let lease = lease.unwrap();
        lease.notice().await;
        lease.release().await.unwrap();
    });
    let revoke = teams.ok("ann", "revoke --prefix jobs/ --principal cn:b* --reason r --yes");
    assert_eq!(tokio::join!(revoke, one, other).0, "revoked 2 leases; all have ended");
    assert_eq!(teams.ok("ann", "list").await, "");

    for (options, code) in [
        ("--principal cn:bob", 76),
        ("--principal bob", 2),
        ("--prefix=", 2),
        ("jobs/a --prefix jobs/", 2),
        ("jobs/", 2),
    ] {
        let output = teams.run("ann", &format!("revoke {options} --reason r --yes")).await;
        assert_eq!(output.status.code(), Some(code), "{options}: {output:?}");
    }
}

#[tokio::test]
async fn no_denial_asks_for_a_rule_on_all_resources_unless_the_call_needs_one() {
    let teams = Teams::start().await;
    teams.files.create_certificates("certs", &["eve"]);
    for (client, line, lacks) in [
        ("eve", "data put jobs/a k v --token 1", "write any resource; a rule in the store's"),
        ("bob", "data put jobs/a k v --token 1", "write \"jobs/a\"; a rule in the store's"),
        ("eve", "data get jobs/a k", "read \"jobs/a\"; a rule in the store's"),
        ("eve", "acquire jobs/a", "hold \"jobs/a\""),
        ("eve", "status", "use any resource"),
    ] {
        let output = teams.run(client, line).await;
        assert!(stderr(&output).contains(lacks), "{line}: {output:?}");
        assert_eq!(output.status.code(), Some(77), "{line}");
    }
}
