//! Settings that would open a port to strangers, or mean something else than their author meant.

use std::process::{Command, Output};

use leasehold_testkit::free_address;

use crate::harness::{binary, text};
use crate::security::SecurityFiles;

/// Runs `--check` in the directory of the certificates. `settings` has `KEY=VALUE` between commas.
fn check(files: &SecurityFiles, daemon: &str, settings: &str) -> Output {
    let common = match daemon {
        "server" => "DATA_DIR=d,CLUSTER_NAME=c,CLIENT_LISTEN=127.0.0.1:1,PEER_LISTEN=127.0.0.1:2",
        _ => "DATA_DIR=d",
    };
    let settings = common.split(',').chain(settings.split(',')).filter_map(|it| it.split_once('='));
    Command::new(binary())
        .args([daemon, "--check"])
        .current_dir(files.path("certs"))
        .env("LEASEHOLD_ENDPOINTS", "127.0.0.1:1")
        .envs(settings.map(|(key, value)| (format!("LEASEHOLD__{key}"), value)))
        .output()
        .unwrap()
}

fn assert_outcome(output: &Output, refusal: Option<&str>, case: &str) {
    assert_eq!(output.status.code(), Some(refusal.map_or(0, |_| 78)), "{case}: {output:?}");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains(refusal.unwrap_or_default()), "{case}: {error}");
}

#[test]
fn a_public_port_serves_strangers_only_after_the_operator_has_chosen_that() {
    let files = SecurityFiles::new();
    let optional = "@CA=ca.pem,@REQUIRE_CLIENT_CERTIFICATE=false";
    for (keys, refusal, rules_suffice) in [
        (String::new(), Some("tls.ca"), true),
        ("@REQUIRE_CLIENT_CERTIFICATE=false".into(), Some("tls.ca"), true),
        (optional.into(), Some("tls.require_client_certificate"), true),
        (format!("{optional},@ALLOWED_PRINCIPALS=anonymous"), Some("tls.require"), true),
        (format!("{optional},@ALLOWED_PRINCIPALS=*"), None, false),
        ("@CA=ca.pem".into(), None, false),
        ("@PLAIN_TEXT=true".into(), None, false),
    ] {
        for (daemon, listen, section) in [
            ("server", "CLIENT_LISTEN", "TLS__"),
            ("store", "LISTEN", "TLS__"),
            ("server", "PEER_LISTEN", "PEER_TLS__"),
        ] {
            let is_peer = listen == "PEER_LISTEN";
            let tls = format!("@CERTIFICATE=server.pem,@KEY=server.key,{keys}");
            let with_rules = refusal.filter(|_| is_peer || !rules_suffice);
            for (more, refusal) in [
                ("0.0.0.0:3", refusal),
                ("[::]:3", refusal),
                ("10.0.0.7:3,ACCESS=../access.toml", with_rules),
                ("127.0.0.1:3", None),
            ] {
                let settings = format!("{listen}={more},{}", tls.replace('@', section));
                assert_outcome(&check(&files, daemon, &settings), refusal, &settings);
            }
        }
    }
}

#[test]
fn a_path_or_prefix_that_nobody_has_meant_is_refused() {
    let files = SecurityFiles::new();
    let store = files.path("certs/store.toml");
    for (line, refusal) in [
        ("data_dir = '~/x'", Some("only a shell expands")),
        ("data_dir = '/var/lib/${NAME}'", Some("only a shell expands")),
        ("data_dir = 'x '", Some("spaces")),
        ("data_dir = '\"x\"'", Some("quotes")),
        ("data_dir = 'my data/x~'", None),
        ("\u{FEFF}data_dir = 'x'\r\n", None),
        ("data_dir = 'x'\nmonitored_prefixes = ['jobs/ ']", Some("no space")),
        ("data_dir = 'x'\nmonitored_prefixes = ['jobs/*']", Some("without a `*`")),
    ] {
        std::fs::write(&store, line).unwrap();
        let mut command = Command::new(binary());
        command.args(["store", "--check", "--endpoints=127.0.0.1:1", "--config"]).arg(&store);
        assert_outcome(&command.output().unwrap(), refusal, line);
    }
    assert_outcome(&check(&files, "server", "DATA_DIR=~/x"), Some("data_dir"), "a node");
    let everywhere = check(&files, "server", "ADVERTISE_CLIENT_ADDRESS=0.0.0.0:1");
    assert_outcome(&everywhere, Some("can dial"), "0.0.0.0");
    for line in ["certs ~/x", "certs y --copy server=~/x", "dev --data-dir=~/x true"] {
        let mut command = Command::new(binary());
        let output = command.args(line.split(' ')).current_dir(files.path("")).output().unwrap();
        assert!(!output.status.success() && !files.path("~").exists(), "{line}: {output:?}");
    }
    // An earlier version may have put data there.
    std::fs::create_dir_all(files.path("certs/~/x")).unwrap();
    assert_outcome(&check(&files, "server", "DATA_DIR=~/x"), None, "an existing directory");
}

#[test]
fn the_daemons_accept_all_variables_of_dev_and_lock() {
    let script = r#"
        export LEASEHOLD__DATA_DIR=d LEASEHOLD__TLS__CERTIFICATE="$LEASEHOLD_CERT" LEASEHOLD__TLS__KEY="$LEASEHOLD_KEY"
        "$0" store --check &&
        LEASEHOLD__CLUSTER_NAME=c LEASEHOLD__CLIENT_LISTEN=127.0.0.1:1 LEASEHOLD__PEER_LISTEN=127.0.0.1:2 "$0" server --check"#;
    let mut command = Command::new(binary());
    command.args(["dev", "--tls", "--nodes=1", "--"]);
    for arguments in [["lock", "outer", "--shared", "--"], ["lock", "inner", "--slots=2", "--"]] {
        command.arg(binary()).arg("--timeout=1m").args(arguments);
    }
    let output = command.args(["sh", "-c", script]).arg(binary()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(text(&output).matches("data_dir = \"d\"").count(), 2, "{output:?}");
}

#[test]
fn a_flag_overrides_an_empty_variable() {
    let files = SecurityFiles::new();
    for (flags, code) in [(&[][..], 2), (&["--ca", "certs/ca.pem"], 69)] {
        let mut command = Command::new(binary());
        command.args(["get", "r", "--timeout=1ms", "--endpoints", &free_address().to_string()]);
        command.args(flags).env("LEASEHOLD_CA", "").current_dir(files.path(""));
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }
}
