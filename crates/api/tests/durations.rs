//! Checks that messages carry durations instead of absolute times, because the clocks of two
//! machines differ. Only the time of an event is absolute, and it is for display.

use leasehold_api::DESCRIPTORS;
use prost::Message;
use prost_types::{DescriptorProto, FileDescriptorSet};

/// The fields whose type belongs to another package, with that type.
fn foreign_types(messages: &[DescriptorProto]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for message in messages {
        for field in &message.field {
            let (kind, name) = (field.type_name(), field.name());
            if !kind.is_empty() && !kind.starts_with(".leasehold.") {
                found.push((format!("{}.{name}", message.name()), kind.to_owned()));
            }
        }
        found.extend(foreign_types(&message.nested_type));
    }
    found
}

#[test]
fn only_an_event_carries_an_absolute_time() {
    let set = FileDescriptorSet::decode(DESCRIPTORS).expect("written by our own build");
    let ours = set.file.iter().filter(|file| file.package().starts_with("leasehold."));
    let fields: Vec<_> = ours.flat_map(|file| foreign_types(&file.message_type)).collect();
    let of = |kind: &str| fields.iter().filter(|(_, of)| of == kind).count();
    assert!(of(".google.protobuf.Duration") >= 5, "this test cannot see durations: {fields:?}");
    let timestamps = fields.iter().filter(|(_, kind)| kind == ".google.protobuf.Timestamp");
    assert_eq!(Vec::from_iter(timestamps.map(|(field, _)| field)), ["Event.time"]);
}

#[test]
fn no_field_of_a_stable_service_has_a_unit_of_time_in_its_name() {
    let set = FileDescriptorSet::decode(DESCRIPTORS).expect("written by our own build");
    let has_unit =
        |name: &str| ["_ms", "_us", "_ns", "_seconds"].iter().any(|it| name.ends_with(it));
    let files = set.file.iter().filter(|file| {
        let mut fields = file.message_type.iter().flat_map(|message| &message.field);
        fields.any(|field| has_unit(field.name()))
    });
    let names = Vec::from_iter(files.map(|file| file.name()));
    assert_eq!(names, ["leasehold/admin/v1/diagnostics.proto"]);
}

#[test]
fn no_field_is_named_like_a_timestamp() {
    let set = FileDescriptorSet::decode(DESCRIPTORS).expect("written by our own build");
    let ours = set.file.iter().filter(|file| file.package().starts_with("leasehold."));
    let fields = ours.flat_map(|file| &file.message_type).flat_map(|message| &message.field);
    for name in fields.map(|field| field.name()) {
        assert!(!name.ends_with("_at"), "{name}");
        for word in ["timestamp", "unix", "epoch", "expires", "deadline"] {
            assert!(!name.contains(word), "{name}");
        }
    }
}
