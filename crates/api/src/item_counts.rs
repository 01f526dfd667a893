//! Counts the items of a request before it is decoded, because an empty item takes 2 bytes on the
//! wire, but 80 or more in memory.

use std::any::TypeId;

use leasehold_types::{BadField, MUTATIONS_MAX};
use prost::encoding::{decode_key, decode_varint, skip_field};

use crate::lease::BATCH_ITEMS_MAX;
use crate::pb::{lease::v1 as lease, store::v1 as store};
use crate::store::{BACKUP_ENTRIES_MAX, BATCH_WRITES_MAX};

/// A repeated field: its path of field numbers, its name and its maximum length.
type RepeatedField = (&'static [u32], &'static str, usize);

/// Refuses a request with far too many items.
pub(crate) fn check_encoded<M: 'static>(message: &[u8]) -> Result<(), BadField> {
    let fields: &[RepeatedField] = match TypeId::of::<M>() {
        _ if message.len() <= 4 * MUTATIONS_MAX => &[],
        id if id == TypeId::of::<store::WriteRequest>() => &[(&[4], "mutations", MUTATIONS_MAX)],
        id if id == TypeId::of::<store::WriteStreamRequest>() => {
            &[(&[2, 4], "mutations", MUTATIONS_MAX)]
        }
        id if id == TypeId::of::<store::WriteBatchRequest>() => {
            &[(&[1], "writes", BATCH_WRITES_MAX), (&[1, 4], "mutations", MUTATIONS_MAX)]
        }
        id if id == TypeId::of::<store::RestoreRequest>() => {
            &[(&[6, 1], "entries", BACKUP_ENTRIES_MAX)]
        }
        id if id == TypeId::of::<lease::BatchRequest>() => {
            &[(&[1], "cancels", BATCH_ITEMS_MAX), (&[2], "acquires", BATCH_ITEMS_MAX)]
        }
        _ => &[],
    };
    fields.iter().try_for_each(|&(path, field, count_max)| match count_fields(message, path) {
        count if count <= 2 * count_max => Ok(()),
        count => {
            Err(BadField::new(field, format!("{count} {field}"), format!("at most {count_max}")))
        }
    })
}

/// Counts the occurrences of a nested field. `path` has one field number per nesting level. Stops
/// at the first decoding error.
fn count_fields(mut message: &[u8], path: &[u32]) -> usize {
    let Some((wanted, inner)) = path.split_first() else { return 1 };
    let mut count = 0;
    while let Ok((number, kind)) = decode_key(&mut message)
        && let field = message
        && skip_field(kind, number, &mut message, Default::default()).is_ok()
    {
        let mut field = &field[..field.len() - message.len()];
        if number == *wanted && decode_varint(&mut field).is_ok() {
            count += count_fields(field, inner);
        }
    }
    count
}
