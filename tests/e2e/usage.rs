//! Tests of the command line without a cluster: help, usage errors, configs and completions.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output, Stdio};

use leasehold_testkit::free_address;
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::timing::write_script;
use crate::harness::{binary, lines, text, wait_for};
use crate::security::SecurityFiles;

fn leasehold(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_leasehold"))
        .args(arguments)
        .env_remove("LEASEHOLD_ENDPOINTS")
        .env_remove("LEASEHOLD_STORE")
        .env_remove("LEASEHOLD_TOKEN")
        .env_remove("LEASEHOLD_RESOURCE")
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

fn code(output: &Output) -> Option<i32> {
    output.status.code()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn every_help_variant_shows_the_command_groups() {
    for (arguments, status) in
        [(&["--help"][..], 0), (&["-h"], 0), (&["help"], 0), (&[], 2), (&["--store=a:1"], 2)]
    {
        let output = leasehold(arguments);
        let help = text(&output) + &stderr(&output);
        assert_eq!(code(&output), Some(status), "{arguments:?}");
        assert!(help.contains("\nFor operators:\n  status "), "{arguments:?}: {help}");
    }
}

#[test]
fn bad_usage_exits_2_and_says_what_is_missing() {
    let table: [(&[&str], &str); 44] = [
        (&[], "Usage"),
        (&["no-such-subcommand"], "no-such-subcommand"),
        (&["acquire"], "<NAME>"),
        (&["acquire", "r", "--ttl", "soon"], "30s"),
        (&["renew", "r"], "--token"),
        (&["renew", "r", "--token", "zero"], "a fencing token is a number"),
        (&["lock", "r"], "<CMD>"),
        (&["lock", "r", "--hold-at-least", "5m", "--wait", "1s", "true"], "leasehold once"),
        (&["lock", "r", "--hold-at-least", "5m", "--shared", "true"], "--shared"),
        (&["lock", "r", "--max-run", "0s", "true"], "more than 0"),
        (&["lock", "r", "--kill-after", "11s", "true"], "--ttl 33s or more"),
        (&["elect", "r", "--ttl", "9s", "--kill-after", "30s", "true"], "--ttl 1m30s or more"),
        (&["acquire", "r"], "LEASEHOLD_ENDPOINTS"),
        (&["data", "get", "r", "k"], "LEASEHOLD_STORE"),
        (&["--store", "127.0.0.1:9", "data", "put", "r", "k", "v"], "--token"),
        (&["dev", "--nodes", "0"], "1..=9"),
        (&["renew", "r", "--token", "-1"], "--token <TOKEN>"),
        (&["data", "put", "r", "k", "v", "--sequence", "-1"], "--sequence <SEQUENCE>"),
        (&["watch", "--after", "-1"], "--after <REVISION>"),
        (&["acquire", "r", "--ttl", "-5s"], "--ttl <DURATION>"),
        (&["bench"], "<WORKLOAD>"),
        (&["bench", "no-such-workload"], "failover"),
        (&["bench", "pair", "--over", "telepathy"], "unary"),
        (&["bench", "pair", "--clients", "0"], "--clients"),
        (&["bench", "pair", "--rate", "fast"], "--rate"),
        (&["bench", "pair", "--duration", "0s"], "more than 0"),
        (&["bench", "pair", "failover", "--rate", "10"], "failover cannot run at a fixed rate"),
        (&["bench", "pair", "--resources", "3"], "--resources: pair with 64 clients"),
        (&["bench", "baseline", "--data-dir", "/no/such/folder"], "--data-dir /no/such/folder"),
        (&["bench", "baseline", "--json", "/no/such/folder/file"], "--json /no/such/folder/file"),
        (&["--endpoints", "127.0.0.1:9", "bench", "failover"], "unset LEASEHOLD_ENDPOINTS"),
        (&["--output", "csv", "status"], "only bench"),
        (&["--log", "a=b=c", "status"], "--log"),
        (&["--bearer-file", "token", "status"], "needs --ca"),
        (&["--cert", "own.pem", "--key", "own.key", "status"], "needs --ca"),
        (&["once", "r", "--run", "", "true"], "--run"),
        (&["acquire", "r", "--shared", "--slots", "2"], "--slots"),
        (&["ui", "--ui-cert", "own.pem"], "--ui-key"),
        (&["--ca", "ca.pem", "--cert", "own.pem", "status"], "--cert and --key"),
        (&["certs", "/dev/null/certs", "--client", "peer"], "reserved"),
        (&["dev", "--advertise", "proxy:1", "true"], "--nodes 1"),
        (&["health", "no address"], "host:port"),
        (&["set-note", "r", "note"], "--request-id"),
        (&["--endpoints", "127.0.0.1:9", "history", "r#0"], "is a slot"),
    ];
    for (arguments, named) in table {
        let output = leasehold(arguments);
        assert_eq!(code(&output), Some(2), "{arguments:?}: {output:?}");
        assert!(stderr(&output).contains(named), "{arguments:?} does not name {named}: {output:?}");
    }
}

#[test]
fn an_invalid_value_exits_2_and_reports_the_field() {
    let long = "n".repeat(257);
    let table: [(&[&str], &str); 6] = [
        (&["--endpoints", "127.0.0.1:9", "acquire", ""], "resource"),
        (&["--endpoints", "127.0.0.1:9", "acquire", &long], "resource"),
        (&["--endpoints", "127.0.0.1:9", "acquire", "r", "--ttl", "25h"], "ttl"),
        (&["--endpoints", "127.0.0.1:9", "renew", "r", "--token", "0"], "token"),
        (&["--endpoints", "nowhere", "get", "r"], "endpoints"),
        (&["--endpoints", "nowhere", "bench", "pair"], "endpoints"),
    ];
    for (arguments, field) in table {
        let output = leasehold(arguments);
        assert_eq!(code(&output), Some(2), "{arguments:?}: {output:?}");
        assert!(stderr(&output).contains(field), "{arguments:?} does not name {field}: {output:?}");
    }
}

#[test]
fn every_command_fails_in_time_if_the_server_is_hung_dead_or_unknown() {
    let subcommands = "\
        acquire r, acquire r --wait 1s, lock r -- true, once r --wait 1s -- true, \
        elect r --wait 1s -- true, renew r --token 1, release r --token 1, \
        set-note r note --request-id 0123456789abcdef0123456789abcdef, \
        force-release r --token 1 --reason test, get r, list, watch, observe r, observe r --first, \
        status, health @, cluster init --single @, cluster add @, cluster remove n, \
        cluster replace n, cluster readdress @, cluster set, cluster transfer-leader, \
        cluster backup file, data get r k, data list r, data put r k v --token 1, \
        data append r k v --token 1, data delete r k --token 1, data fence r --token 1, \
        cluster backup --local -, data backup file, data adopt c, data reset-mark r, \
        cluster shorten-grace-period 0s --holders-stopped, bench pair baseline";
    let (directory, hung) =
        (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    for server in [&hung.local_addr().unwrap().to_string(), "127.0.0.1:9", "absent.invalid:9"] {
        let start = |subcommand: &str| {
            let line = format!("--endpoints @ --store @ --timeout 300ms {subcommand}")
                .replace('@', server);
            let mut command = Command::new(binary());
            command.args(line.split(' ')).current_dir(&directory).stdin(Stdio::null());
            (line, command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap())
        };
        for (line, mut child) in subcommands.split(", ").map(start).collect::<Vec<_>>() {
            wait_for(&line, || child.try_wait().unwrap());
            let output = child.wait_with_output().unwrap();
            assert!(code(&output) == Some(69) && !output.stderr.is_empty(), "{line}: {output:?}");
        }
    }
}

#[test]
fn install_sql_says_that_nothing_was_changed_only_if_psql_shows_it() {
    let (directory, sql) =
        (tempfile::tempdir().unwrap(), leasehold(&["data", "install-sql"]).stdout);
    let psql = "#!/bin/sh\ncat > input; printf \"$TAGS\"; echo \"bad $*\" >&2; exit $STATUS";
    write_script(&directory.path().join("psql"), psql);
    let path = format!("{}:{}", directory.path().display(), std::env::var("PATH").unwrap());
    for (tags, status, expected, printed) in [
        ("BEGIN\nCOMMIT\n", "0", 0, "ON_ERROR_STOP=1"),
        ("", "2", 1, "nothing was changed"),
        ("BEGIN\n", "3", 1, "nothing was changed"),
        ("BEGIN\n", "2", 1, "the outcome is unknown"),
        ("", "137", 1, "the outcome is unknown"),
        ("BEGIN\nCOMMIT\n", "3", 1, "the installation is incomplete"),
    ] {
        let mut command = Command::new(binary());
        command.args(["data", "install-sql", "postgresql://ann:secret@db"]).current_dir(&directory);
        command.env("PATH", &path).env("TAGS", tags).env("STATUS", status);
        let output = command.output().unwrap();
        assert_eq!(code(&output), Some(expected), "{output:?}");
        assert!(
            stderr(&output).contains(printed) && !stderr(&output).contains("secret"),
            "{output:?}"
        );
        let input = std::fs::read_to_string(directory.path().join("input")).unwrap();
        assert!(!sql.is_empty() && input.contains(str::from_utf8(&sql).unwrap()));
    }
}

#[test]
fn a_command_that_is_stopped_before_it_has_its_result_exits_with_the_signal() {
    for (line, expected) in [
        ("acquire r", 143),
        ("elect r --again true", 143),
        ("observe r --first", 143),
        ("observe r", 0),
    ] {
        let hung = TcpListener::bind("127.0.0.1:0").unwrap();
        hung.set_nonblocking(true).unwrap();
        let line = format!("--endpoints {} --timeout 1m {line}", hung.local_addr().unwrap());
        let mut child =
            Command::new(binary()).args(line.split(' ')).stderr(Stdio::null()).spawn().unwrap();
        let _connection = wait_for("the first call", || hung.accept().ok());
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(expected), "{line}");
    }
}

#[test]
fn a_web_ui_for_other_machines_or_without_a_key_refuses_credentials_of_its_own() {
    let files = SecurityFiles::new();
    files.write("certs/token", &"a1".repeat(32));
    for options in [
        "--listen 192.0.2.1:0 --cert ann.pem --key ann.key",
        "--listen 192.0.2.1:0 --bearer-file token",
        "--no-key --cert ann.pem --key ann.key",
        "--no-key --bearer-file token",
    ] {
        // With the missing files, a web UI that lacks the check fails too, and does not run for ever.
        let line = format!("ui --endpoints node:1 --ca ca.pem --ui-cert no --ui-key no {options}");
        let mut command = Command::new(binary());
        let output =
            command.args(line.split(' ')).current_dir(files.path("certs")).output().unwrap();
        assert!(
            code(&output) == Some(2) && stderr(&output).contains("no credentials"),
            "{output:?}"
        );
    }
}

#[test]
fn a_web_ui_on_loopback_needs_its_random_key_and_applies_its_options() {
    let files = SecurityFiles::new();
    let mut servers = ["--host ui.example", "--ui-cert server.pem --ui-key server.key"].map(|it| {
        let mut ui = Command::new(binary());
        ui.args(["ui", "--endpoints=127.0.0.1:9"]).args(it.split(' '));
        ui.current_dir(files.path("certs"))
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    });
    let [plain, encrypted] = servers.each_mut().map(|it| lines(it).next().unwrap());
    let (address, key) = plain.trim_start_matches("http://").split_once("/#key=").unwrap();
    let statuses = [key, "guessed", &format!("{key}\r\nauthorization: Bearer a")].map(|rest| {
        let mut stream = TcpStream::connect(address).unwrap();
        let request =
            format!("GET /api/absent HTTP/1.1\r\nhost: ui.example\r\nleasehold-ui: {rest}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        BufReader::new(stream).lines().next().unwrap().unwrap()[9..12].to_owned()
    });
    for mut server in servers {
        server.kill().unwrap();
        server.wait().unwrap();
    }
    assert_eq!(statuses, ["404", "401", "403"]);
    assert!(encrypted.starts_with("https://") && !encrypted.contains(key), "{encrypted}");
}

#[test]
fn a_client_does_not_fall_back_to_plain_text_if_its_ca_is_unreadable() {
    let output = leasehold(&["--endpoints=127.0.0.1:9", "--ca=/no/such/file", "get", "r"]);
    assert_eq!(code(&output), Some(78), "{output:?}");
}

#[test]
fn a_secret_that_is_given_instead_of_a_file_name_is_never_printed() {
    let files = SecurityFiles::new();
    let file = |name| files.path("certs").join(name).display().to_string();
    for secret in ["eyJhbGciOiJub25lIn0.hunter2.c2ln", "hunter2", "-----BEGIN KEY-----\nhunter2"] {
        let run = |variable: &str, arguments: &[&str]| {
            let mut command = Command::new(binary());
            command.env("LEASEHOLD_CA", file("ca.pem")).env("LEASEHOLD_CERT", file("ann.pem"));
            command.env("LEASEHOLD_KEY", file("ann.key")).env(variable, secret);
            let output = command.args(arguments).output().unwrap();
            assert!(!(text(&output) + &stderr(&output)).contains("hunter2"), "{output:?}");
            code(&output)
        };
        for name in ["CA", "CERT", "KEY", "BEARER_FILE"] {
            let variable = format!("LEASEHOLD_{name}");
            let flag = format!("--{}", name.to_lowercase().replace('_', "-"));
            assert_eq!(run(&variable, &["get", "r", "--help"]), Some(0));
            assert_eq!(run(&variable, &["get", "r"]), Some(78));
            assert_eq!(run("UNUSED", &["get", "r", &flag, secret]), Some(78));
        }
        assert_eq!(run("UNUSED", &["store", &format!("--config={secret}")]), Some(78));
    }
}

#[test]
fn a_secret_in_an_address_or_in_place_of_a_fencing_token_is_never_printed() {
    let expect_hidden = |variable: &str, value: &str, line: &str| {
        for (help, status) in [(None, 2), (Some("--help"), 0)] {
            let mut command = Command::new(binary());
            command.env("LEASEHOLD_ENDPOINTS", "127.0.0.1:1").env(variable, value);
            let output = command.args(line.split(' ').chain(help)).output().unwrap();
            assert!(!(text(&output) + &stderr(&output)).contains("hunter2"), "{output:?}");
            assert_eq!(code(&output), Some(status), "{line}: {output:?}");
        }
    };
    expect_hidden("LEASEHOLD_TOKEN", "eyJ.hunter2.c2ln", "renew r");
    for url in ["https://ann:hunter2@host:1", "postgresql://host/db?password=a@hunter2"] {
        expect_hidden("LEASEHOLD_ENDPOINTS", url, "get r");
        expect_hidden("LEASEHOLD_STORE", url, "data get r key");
        expect_hidden("LEASEHOLD_STORE", url, "status");
        expect_hidden("UNUSED", "", &format!("health {url}"));
    }
}

#[test]
fn json_output_also_applies_to_errors() {
    let output = leasehold(&["--output", "json", "--endpoints", "127.0.0.1:9", "get", ""]);
    let object: serde_json::Value = serde_json::from_str(stderr(&output).trim()).unwrap();
    assert_eq!((object["exit"].as_i64(), object["reason"].as_str()), (Some(2), Some("BAD_FIELD")));
}

#[test]
fn check_accepts_a_valid_config_without_binding_ports() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let server = format!(
        "cluster_name = \"t\"\ndata_dir = \"{0}\"\nclient_listen = \"127.0.0.1:1\"\n\
         peer_listen = \"127.0.0.1:2\"\n",
        data.display()
    );
    let store = format!("data_dir = \"{}\"\nlisten = \"127.0.0.1:1\"\n", data.display());
    for (subcommand, text) in [("server", server), ("store", store)] {
        let config = directory.path().join(format!("{subcommand}.toml"));
        std::fs::write(&config, text).unwrap();
        // Only root may bind port 1. For other users, this test fails if `--check` binds the ports.
        let check = [subcommand, "--config", config.to_str().unwrap(), "--check"];
        let mut output = leasehold(&check);
        if subcommand == "store" {
            assert_eq!(code(&output), Some(78), "{output:?}");
            assert!(stderr(&output).contains("LEASEHOLD_ENDPOINTS"), "{output:?}");
            output =
                leasehold(&[&check[..], &["--endpoints", &free_address().to_string()]].concat());
        }
        assert_eq!(code(&output), Some(0), "{output:?}");
        assert!(!data.exists(), "{subcommand} --check created the directory");
    }
}

#[test]
fn a_daemon_prints_its_effective_config_without_a_config_file() {
    let (files, endpoint) = (SecurityFiles::new(), free_address().to_string());
    let check = |subcommand, variables: &str| {
        let variables = variables.split_whitespace().filter_map(|it| it.split_once('='));
        let mut command = Command::new(binary());
        command.current_dir(files.path("certs")).env("LEASEHOLD_ENDPOINTS", &endpoint);
        command.args([subcommand, "--check"]).envs(variables).output().unwrap()
    };
    // The daemons must accept the variables that Kubernetes sets (second line) and those for
    // clients (third line).
    let both = "LEASEHOLD__DATA_DIR=/no/data LEASEHOLD__LOG__FORMAT=json \
                LEASEHOLD_PORT=tcp://a:1 LEASEHOLD_CLUSTER_SERVICE_HOST=a LEASEHOLD_HTTP_PORT=a \
                LEASEHOLD_CLUSTER_ID=c LEASEHOLD_STORE=a:1 LEASEHOLD_CA=ca.pem LEASEHOLD_TOKEN=7";
    let node = "LEASEHOLD__CLUSTER_NAME=t LEASEHOLD__CLIENT_LISTEN=127.0.0.1:1 \
                LEASEHOLD__PEER_LISTEN=127.0.0.1:2";
    for (subcommand, own) in [("server", node), ("store", "")] {
        let output = check(subcommand, &format!("{both} {own}"));
        assert_eq!(code(&output), Some(0), "{output:?}");
        let printed = String::from_utf8_lossy(&output.stdout);
        for line in ["data_dir = \"/no/data\"", "[log]\nformat = \"json\"", "runtime_threads = "] {
            assert!(printed.contains(line), "{printed}");
        }
        assert_eq!(printed.contains("cluster_id = \"c\""), subcommand == "store", "{printed}");
        for option in ["--ca", "--cert", "--key", "--bearer-file", "--cluster-id"] {
            let flagged = leasehold(&[subcommand, "--check", option, "value"]);
            assert!(
                code(&flagged) == Some(2) && stderr(&flagged).contains("tls.ca"),
                "{flagged:?}"
            );
        }
        let near_misses = "LEASEHOLD__DATADIR LEASEHOLD_DATADIR LEASEHOLD_DATA_DIR \
                           LEASEHOLD_ACCESS LEASEHOLD_ACCESS_FILE LEASEHOLD_TLS_CA \
                           LEASEHOLD_STORE_FLOOR LEASEHOLD_CONFIG \
                           LEASEHOLD_CACERT LEASEHOLD_TLSCA LEASEHOLD_ACCESSFILE LEASEHOLD.TLS.CA \
                           LEASEHOLD_STORE_DATA_DIR LEASEHOLD-ACCESS leasehold__access";
        let near_misses =
            near_misses.split(' ').map(|name| (format!("{both} {own} {name}=d"), name));
        let without_data = (format!("{own} LEASEHOLD__LOG__FORMAT=json"), "data_dir");
        let others = [without_data, (String::new(), "--config")];
        for (variables, named) in near_misses.chain(others) {
            let output = check(subcommand, &variables);
            assert_eq!(code(&output), Some(78), "{output:?}");
            assert!(stderr(&output).contains(named), "{output:?}");
        }
    }
}

#[test]
fn a_bad_config_exits_78_and_reports_the_key() {
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("bad.toml");
    for subcommand in ["server", "store"] {
        for text in ["no_such_key = 1\n", "runtime_threads = 0\n", "[log]\nfilter = 7\n"] {
            std::fs::write(&config, text).unwrap();
            for check in [&["--check"][..], &[]] {
                let arguments =
                    [&[subcommand, "--config", config.to_str().unwrap()], check].concat();
                let output = leasehold(&arguments);
                assert_eq!(code(&output), Some(78), "{subcommand} {text}: {output:?}");
                assert!(!stderr(&output).contains("LEASEHOLD_ENDPOINTS"), "{output:?}");
            }
        }
        std::fs::write(&config, "no_such_key = 1\n").unwrap();
        let output = leasehold(&[subcommand, "--config", config.to_str().unwrap()]);
        assert!(stderr(&output).contains("no_such_key"), "{output:?}");
        assert!(stderr(&output).contains(config.to_str().unwrap()), "{output:?}");
        let output = leasehold(&[subcommand, "--config", "/no/such/file.toml"]);
        assert_eq!(code(&output), Some(78), "{output:?}");
        assert!(stderr(&output).contains("/no/such/file.toml"), "{output:?}");
    }
}

/// A node's config with these ports.
fn server_config(data_dir: &str, ports: [u16; 2]) -> String {
    let [client, peer] = ports;
    format!(
        "cluster_name = \"t\"\ndata_dir = {data_dir:?}\n\
         client_listen = \"127.0.0.1:{client}\"\npeer_listen = \"127.0.0.1:{peer}\"\n"
    )
}

#[test]
fn a_node_that_cannot_start_exits_1_and_prints_the_error_chain() {
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("node.toml");
    let run = |data_dir: &str, ports: [u16; 2]| {
        std::fs::write(&config, server_config(data_dir, ports)).unwrap();
        let output = leasehold(&["server", "--config", config.to_str().unwrap()]);
        assert_eq!(code(&output), Some(1), "{output:?}");
        stderr(&output)
    };
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let error = run(directory.path().to_str().unwrap(), [port, 1]);
    assert!(error.contains("client_listen") && error.contains("in use"), "{error}");

    let free = || std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let data = directory.path().join("data");
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("identity"), "not an identity").unwrap();
    let error = run(data.to_str().unwrap(), [free(), free()]);
    for word in [data.to_str().unwrap(), "identity is damaged", "leasehold cluster replace NAME"] {
        assert!(error.contains(word), "{word}: {error}");
    }
}

#[test]
fn completions_exist_for_every_shell() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = leasehold(&["completions", shell]);
        let script = String::from_utf8_lossy(&output.stdout).into_owned();
        assert_eq!(code(&output), Some(0), "{shell}");
        assert!(script.contains("acquire") && script.contains("endpoints"), "{shell}");
        assert!(!script.contains("watchdog"), "{shell} offers an internal command");
    }
}

#[test]
fn a_failure_to_create_a_temp_directory_suggests_a_fix() {
    for arguments in [&["demo"][..], &["dev", "--", "true"], &["bench", "pair"]] {
        let mut command = Command::new(binary());
        command.args(arguments).env_remove("LEASEHOLD_ENDPOINTS").env("TMPDIR", "/dev/null");
        let output = command.output().unwrap();
        assert_eq!(code(&output), Some(1), "{output:?}");
        assert!(stderr(&output).contains("set TMPDIR"), "{output:?}");
    }
}
