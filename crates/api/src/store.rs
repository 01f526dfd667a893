//! Validates requests to the store.

use bytes::Bytes;
use leasehold_types::{
    BadField, CheckedMutation, CheckedStoreGet, CheckedStoreList, CheckedWrite, ClusterId,
    FencingToken, KEY_BYTES_MAX, MUTATIONS_MAX, MutationKind, ResourceName, VALUE_BYTES_MAX,
    WRITE_BYTES_MAX, check_text,
};

use crate::lease::{checked_page_size, checked_page_token, checked_prefix};
use crate::pb::store::v1 as pb;

/// The maximum number of entries in one part of a backup.
pub const BACKUP_ENTRIES_MAX: usize = 10_000;

/// The maximum number of writes in one WriteBatch.
pub(crate) const BATCH_WRITES_MAX: usize = 256;

/// Checks the number of writes and mutations in a WriteBatch. Each write is checked separately.
///
/// # Errors
/// [`BadField`] if there are no writes, or too many writes or mutations.
pub fn check_write_batch_size(batch: &pb::WriteBatchRequest) -> Result<(), BadField> {
    let writes = batch.writes.len();
    let mutations: usize = batch.writes.iter().map(|write| write.mutations.len()).sum();
    if (1..=BATCH_WRITES_MAX).contains(&writes) && mutations <= MUTATIONS_MAX {
        return Ok(());
    }
    let got = format!("{writes} writes with {mutations} mutations");
    Err(BadField::new("writes", got, "1 to 256 writes, with at most 1,000 mutations together"))
}

impl TryFrom<pb::WriteRequest> for CheckedWrite {
    type Error = BadField;

    fn try_from(raw: pb::WriteRequest) -> Result<Self, BadField> {
        // The store verifies the proof separately.
        let pb::WriteRequest {
            resource,
            token,
            sequence,
            mutations,
            cluster_id,
            proof: _,
            database_id: _,
            unchanged_since,
        } = raw;
        if mutations.len() > MUTATIONS_MAX {
            let got = format!("{} mutations", mutations.len());
            return Err(BadField::new("mutations", got, "at most 1,000"));
        }
        let mutations = mutations
            .into_iter()
            .enumerate()
            .map(|(at, raw)| {
                CheckedMutation::try_from(raw)
                    .map_err(|bad| bad.inside(&format!("mutations[{at}]")))
            })
            .collect::<Result<Vec<_>, _>>()?;
        let bytes: usize = mutations.iter().map(CheckedMutation::bytes).sum();
        if bytes > WRITE_BYTES_MAX {
            let got = format!("{bytes} bytes of keys and values");
            return Err(BadField::new("mutations", got, "at most 3 MiB together"));
        }
        Ok(Self {
            unchanged_since,
            resource: ResourceName::new(&resource)?,
            token: FencingToken::from_wire(token)?,
            sequence,
            mutations,
            cluster_id: ClusterId::parse_optional(&cluster_id)?,
        })
    }
}

impl TryFrom<pb::Mutation> for CheckedMutation {
    type Error = BadField;

    fn try_from(raw: pb::Mutation) -> Result<Self, BadField> {
        use pb::mutation::Operation;
        let pb::Mutation { operation, expected_version } = raw;
        let (key, kind) = match operation {
            Some(Operation::Put(pb::Put { key, value })) => {
                (key, MutationKind::Put(checked_value(value)?))
            }
            Some(Operation::Append(pb::Append { key, value })) => {
                (key, MutationKind::Append(checked_value(value)?))
            }
            Some(Operation::Delete(pb::Delete { key })) => (key, MutationKind::Delete),
            None => {
                return Err(BadField::new("operation", "nothing", "put, delete or append"));
            }
        };
        Ok(Self { key: checked_key(key)?, expected_version, kind })
    }
}

fn checked_value(value: Bytes) -> Result<Bytes, BadField> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(BadField::new("value", format!("{} bytes", value.len()), "at most 1 MiB"));
    }
    Ok(value)
}

fn checked_key(key: String) -> Result<String, BadField> {
    const ALLOWED: &str = "1 to 1,024 bytes of UTF-8 without control or invisible characters";
    check_text("key", &key, 1..=KEY_BYTES_MAX, ALLOWED)?;
    Ok(key)
}

impl TryFrom<pb::GetRequest> for CheckedStoreGet {
    type Error = BadField;

    fn try_from(raw: pb::GetRequest) -> Result<Self, BadField> {
        let pb::GetRequest { resource, key, token, cluster_id, proof: _, database_id: _ } = raw;
        Ok(Self {
            resource: ResourceName::new(&resource)?,
            key: checked_key(key)?,
            token: token.map(FencingToken::from_wire).transpose()?,
            cluster_id: ClusterId::parse_optional(&cluster_id)?,
        })
    }
}

impl TryFrom<pb::ListRequest> for CheckedStoreList {
    type Error = BadField;

    fn try_from(raw: pb::ListRequest) -> Result<Self, BadField> {
        let pb::ListRequest {
            resource,
            prefix,
            page_size,
            page_token,
            token,
            cluster_id,
            proof: _,
            database_id: _,
        } = raw;
        let after = checked_page_token(&page_token, |key| checked_key(key.to_owned()))?;
        Ok(Self {
            resource: ResourceName::new(&resource)?,
            prefix: checked_prefix(prefix, KEY_BYTES_MAX)?,
            page_size: checked_page_size(page_size)?,
            after,
            token: token.map(FencingToken::from_wire).transpose()?,
            cluster_id: ClusterId::parse_optional(&cluster_id)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: usize) -> pb::Mutation {
        let put = pb::Put { key: key.into(), value: vec![0; value].into() };
        pb::Mutation { operation: Some(pb::mutation::Operation::Put(put)), expected_version: None }
    }

    fn good() -> pb::WriteRequest {
        pb::WriteRequest {
            resource: "r".into(),
            token: 1,
            sequence: 1,
            mutations: vec![put("k", 1)],
            cluster_id: String::new(),
            proof: Bytes::new(),
            database_id: 0,
            unchanged_since: None,
        }
    }

    #[test]
    fn write_validation_reports_the_invalid_field() {
        assert!(CheckedWrite::try_from(good()).is_ok());
        let with = |mutations| pb::WriteRequest { mutations, ..good() };
        let cases = [
            (pb::WriteRequest { resource: String::new(), ..good() }, "resource"),
            (pb::WriteRequest { token: 0, ..good() }, "token"),
            (pb::WriteRequest { cluster_id: "x".repeat(257), ..good() }, "cluster_id"),
            (with(vec![put("k", 1); 1_001]), "mutations"),
            (with(vec![put("k", 1 << 20); 4]), "mutations"),
            (with(vec![put("k", 1), put("", 1)]), "mutations[1].key"),
            (with(vec![put("a\nb", 1)]), "mutations[0].key"),
            (with(vec![put(&"k".repeat(1_025), 1)]), "mutations[0].key"),
            (with(vec![put("k", (1 << 20) + 1)]), "mutations[0].value"),
            (with(vec![pb::Mutation::default()]), "mutations[0].operation"),
        ];
        for (request, field) in cases {
            let bad = CheckedWrite::try_from(request).expect_err(field);
            assert_eq!(bad.field, field);
        }
    }

    #[test]
    fn a_write_accepts_the_maximum_token_and_sequence() {
        let write = pb::WriteRequest { token: u64::MAX, sequence: u64::MAX, ..good() };
        assert!(CheckedWrite::try_from(write).is_ok());
    }

    #[test]
    fn a_read_with_token_zero_is_refused() {
        let get = pb::GetRequest {
            resource: "r".into(),
            key: "k".into(),
            token: Some(0),
            ..Default::default()
        };
        assert_eq!(CheckedStoreGet::try_from(get).expect_err("zero").field, "token");
    }
}
