//! Checks that the code in `crates/api/src/generated` matches the proto files.
//!
//! The code is committed, so that building Leasehold needs no code generator. After a change in
//! `proto/`, generate it again:
//!
//!     GENERATE=1 cargo test -p leasehold-codegen --features=generator

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use prost::Message;

fn proto_files(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).expect("it is there") {
        let path = entry.expect("it can be read").path();
        if path.is_dir() {
            proto_files(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            found.push(path);
        }
    }
}

/// Generates the code with protox, a compiler in Rust, because protox needs no installed `protoc`.
fn generate(root: &Path, out: &Path) {
    let mut files = Vec::new();
    proto_files(root, &mut files);
    files.sort();
    let descriptors = protox::compile(files, [root]).expect("the proto files are valid");
    let (mut public, mut peer) = (descriptors.clone(), descriptors);
    public.file.retain(|file| !file.package().starts_with("leasehold.peer"));
    peer.file.retain(|file| file.package().starts_with("leasehold.peer"));
    fs::write(out.join("descriptors.bin"), public.encode_to_vec()).expect("it is ours");
    let public_code = tonic_prost_build::configure().codec_path("crate::PlainCodec").out_dir(out);
    // The client library builds no servers.
    let public_code = public_code.server_mod_attribute(".", r#"#[cfg(feature = "server")]"#);
    // The CLI and the web UI show these messages as JSON.
    let shown = [
        "Gap",
        "LeaderSpan",
        "ResourceSummary",
        "SlotMap",
        "SlotHolder",
        "StaleRefusal",
        "PrefixTotals",
        "IssuerKeys",
    ];
    let public_code = shown.iter().fold(public_code, |code, message| {
        code.type_attribute(message, r#"#[cfg_attr(feature = "admin", derive(serde::Serialize))]"#)
    });
    // These fields are boxed, because they have hundreds of bytes and a session moves each message
    // many times.
    let large = [
        "Claim.state.lease",
        "Claim.state.waiting",
        "SessionRequest.command.acquire",
        "SessionResponse.message.failed",
        "SessionResponse.message.welcome",
        "SessionResponse.message.pushed",
    ];
    let public_code = large
        .iter()
        .fold(public_code, |code, field| code.boxed(format!(".leasehold.lease.v1.{field}")));
    public_code.bytes(".").compile_fds(public).expect("it is ours");
    // Calls between nodes carry a checksum.
    let peer_code = tonic_prost_build::configure().codec_path("crate::SealedCodec").out_dir(out);
    peer_code.bytes(".").compile_fds(peer).expect("it is ours");
}

fn contents(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let files = fs::read_dir(folder).expect("it is there").map(|entry| {
        let path = entry.expect("it can be read").path();
        let name = path.file_name().expect("it has one").to_string_lossy().into_owned();
        (name, fs::read(path).expect("it can be read"))
    });
    files.collect()
}

#[test]
fn the_generated_code_matches_the_proto_files() {
    let project = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let (root, committed) = (project.join("proto"), project.join("crates/api/src/generated"));
    if std::env::var_os("GENERATE").is_some() {
        generate(&root, &committed);
    }
    let folder = tempfile::tempdir().expect("a folder for temporary files");
    generate(&root, folder.path());
    let (committed, generated) = (contents(&committed), contents(folder.path()));
    assert!(generated.len() >= 4, "{:?}", generated.keys());
    assert!(
        committed.keys().eq(generated.keys()),
        "{:?}, {:?}",
        committed.keys(),
        generated.keys()
    );
    for (name, text) in &generated {
        assert!(&committed[name] == text, "{name} is old: see the head of this file");
    }
}
