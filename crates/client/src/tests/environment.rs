//! Configuration and grants from environment variables.

use std::process::Command;

use crate::{ClientConfig, Grant};

/// The function, its variables without the prefix `LEASEHOLD_`, and the start of its result.
const CASES: &[(&str, &str, &str)] = &[
    ("client", "ENDPOINTS=a:1, b:1;STORE=s:1;CLUSTER_ID=c", "a:1+b:1 c"),
    ("store", "ENDPOINTS=a:1;STORE=s:1", "s:1"),
    ("client", "ENDPOINTS=", "bad LEASEHOLD_ENDPOINTS"),
    // A client must not fall back to plaintext.
    ("client", "ENDPOINTS=a:1;BEARER_FILE=missing", "bad LEASEHOLD_CA"),
    ("client", "ENDPOINTS=a:1;CERT=missing;KEY=missing", "bad LEASEHOLD_CA"),
    ("client", "ENDPOINTS=a:1;CA=", "bad LEASEHOLD_CA"),
    ("store", "STORE=s:1;CA=missing", "bad LEASEHOLD_CA, _CERT"),
    ("grant", "RESOURCE=r;TOKEN=7;FENCED_AS=r#3;CLUSTER_ID=c", "r#3 7 shared=false c"),
    ("grant", "RESOURCE=r;TOKEN=7;FENCED_AS=r;KIND=shared", "r 7 shared=true"),
    ("grant", "RESOURCE=r;TOKEN=7;FENCED_AS=outer;KIND=shared", "r 7 shared=false"),
    ("grant", "RESOURCE=r;TOKEN=0", "bad LEASEHOLD_TOKEN"),
    ("grant", "RESOURCE=r;TOKEN=7;PROOF=x", "bad "),
];

/// Runs itself in a child process for each case, because setting a variable needs `unsafe`.
#[test]
fn variables_are_read_as_documented() {
    if let Ok(function) = std::env::var("FUNCTION_UNDER_TEST") {
        return println!("returned {}", call(&function));
    }
    for (function, variables, expected) in CASES {
        let pairs = variables.split(';').map(|pair| pair.split_once('=').unwrap());
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["variables_are_read_as_documented", "--nocapture"])
            .env_clear()
            .envs(
                std::env::vars_os()
                    .filter(|(name, _)| !name.to_string_lossy().starts_with("LEASEHOLD_")),
            )
            .envs(pairs.map(|(name, value)| (format!("LEASEHOLD_{name}"), value)))
            .env("FUNCTION_UNDER_TEST", function)
            .output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(text.contains(&format!("returned {expected}")), "{variables}: {text}");
    }
}

fn call(function: &str) -> String {
    let describe = |it: ClientConfig| format!("{} {}", it.endpoints.join("+"), it.cluster_id);
    let result = match function {
        "client" => ClientConfig::from_env().map(describe),
        "store" => ClientConfig::store_from_env().map(describe),
        _ => Grant::from_env().map(|it| {
            format!("{} {} shared={} {}", it.fenced_as, it.token, it.is_shared, it.cluster_id)
        }),
    };
    result.unwrap_or_else(|bad| format!("bad {}", bad.field))
}
