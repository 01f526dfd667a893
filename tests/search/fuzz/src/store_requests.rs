//! All requests to the store. A request is accepted if and only if a naive reference validator
//! accepts it. A refusal names a wrong field. An accepted request keeps all its values.

use crate::input::is_text;
use crate::lease_requests::{check_validation, invalid_fields, read};
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::mutation::Operation;
use leasehold_types::{
    CheckedMutation, CheckedStoreGet, CheckedStoreList, CheckedWrite, ClusterId, MutationKind,
    WRITE_BYTES_MAX,
};

/// The first byte selects the kind of request.
pub fn check(bytes: &[u8]) {
    let Some((kind, body)) = bytes.split_first() else { return };
    match kind % 4 {
        0 => read(body, write),
        1 => read(body, get),
        2 => read(body, list),
        _ => read(body, |raw: pb::WriteStreamRequest| write(raw.write.unwrap_or_default())),
    }
}

fn parts(mutation: &pb::Mutation) -> Option<(&str, &[u8])> {
    Some(match mutation.operation.as_ref()? {
        Operation::Put(put) => (&put.key, &put.value),
        Operation::Append(append) => (&append.key, &append.value),
        Operation::Delete(delete) => (&delete.key, &[]),
    })
}

fn invalid_mutation_fields(mutations: &[pb::Mutation]) -> Vec<String> {
    let mut invalid_fields = Vec::new();
    let mut bytes = 0;
    for (at, mutation) in mutations.iter().enumerate() {
        let Some((key, value)) = parts(mutation) else {
            invalid_fields.push(format!("mutations[{at}].operation"));
            continue;
        };
        bytes += key.len() + value.len();
        if !is_text(key, 1, 1_024) {
            invalid_fields.push(format!("mutations[{at}].key"));
        }
        if value.len() > 1 << 20 {
            invalid_fields.push(format!("mutations[{at}].value"));
        }
    }
    if mutations.len() > 1_000 || bytes > WRITE_BYTES_MAX {
        invalid_fields.push("mutations".to_owned());
    }
    invalid_fields
}

fn write(raw: pb::WriteRequest) {
    let mut bad = invalid_fields([
        ("resource", is_text(&raw.resource, 1, 256)),
        ("token", raw.token != 0),
        ("cluster_id", is_text(&raw.cluster_id, 0, 256)),
    ]);
    bad.extend(invalid_mutation_fields(&raw.mutations));
    let Some(checked) = check_validation(CheckedWrite::try_from(raw.clone()), &bad) else { return };
    // The service checks the proof and the id of the database, so they are not part of the checked
    // request.
    assert_eq!(
        to_wire(checked),
        pb::WriteRequest { proof: Default::default(), database_id: 0, ..raw }
    );
}

fn cluster_id_to_wire(cluster_id: Option<ClusterId>) -> String {
    cluster_id.map_or_else(String::new, |id| id.to_string())
}

/// The request as a client sends it.
pub(crate) fn to_wire(checked: CheckedWrite) -> pb::WriteRequest {
    let CheckedWrite { resource, token, sequence, mutations, cluster_id, unchanged_since } =
        checked;
    let mutation = |CheckedMutation { key, expected_version, kind }: CheckedMutation| {
        let operation = match kind {
            MutationKind::Put(value) => Operation::Put(pb::Put { key, value }),
            MutationKind::Append(value) => Operation::Append(pb::Append { key, value }),
            MutationKind::Delete => Operation::Delete(pb::Delete { key }),
        };
        pb::Mutation { operation: Some(operation), expected_version }
    };
    pb::WriteRequest {
        resource: resource.to_string(),
        token: token.get(),
        sequence,
        mutations: mutations.into_iter().map(mutation).collect(),
        cluster_id: cluster_id_to_wire(cluster_id),
        proof: Default::default(),
        database_id: 0,
        unchanged_since,
    }
}

fn get(raw: pb::GetRequest) {
    let bad = invalid_fields([
        ("resource", is_text(&raw.resource, 1, 256)),
        ("key", is_text(&raw.key, 1, 1_024)),
        ("token", raw.token != Some(0)),
        ("cluster_id", is_text(&raw.cluster_id, 0, 256)),
    ]);
    let Some(checked) = check_validation(CheckedStoreGet::try_from(raw.clone()), &bad) else {
        return;
    };
    let back = pb::GetRequest {
        resource: checked.resource.to_string(),
        key: checked.key,
        token: checked.token.map(|token| token.get()),
        cluster_id: cluster_id_to_wire(checked.cluster_id),
        proof: raw.proof.clone(),
        database_id: raw.database_id,
    };
    assert_eq!(back, raw);
}

fn list(raw: pb::ListRequest) {
    let bad = invalid_fields([
        ("resource", is_text(&raw.resource, 1, 256)),
        ("prefix", raw.prefix.len() <= 1_024),
        ("page_size", raw.page_size <= 10_000),
        ("page_token", raw.page_token.is_empty() || is_text(&raw.page_token, 1, 1_024)),
        ("token", raw.token != Some(0)),
        ("cluster_id", is_text(&raw.cluster_id, 0, 256)),
    ]);
    let Some(checked) = check_validation(CheckedStoreList::try_from(raw.clone()), &bad) else {
        return;
    };
    let asked = if raw.page_size == 0 { 100 } else { raw.page_size };
    let back = pb::ListRequest {
        resource: checked.resource.to_string(),
        prefix: checked.prefix,
        page_size: u32::try_from(checked.page_size).expect("at most 10,000"),
        page_token: checked.after.unwrap_or_default(),
        token: checked.token.map(|token| token.get()),
        cluster_id: cluster_id_to_wire(checked.cluster_id),
        proof: raw.proof.clone(),
        database_id: raw.database_id,
    };
    assert_eq!(back, pb::ListRequest { page_size: asked, ..raw });
}
