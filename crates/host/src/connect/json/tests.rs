//! Compares both conversions with `prost-reflect`, on random messages of every HTTP method.

use std::collections::HashMap;

use fastrand::Rng;
use leasehold_api::DESCRIPTORS;
use leasehold_api::pb::lease::v1 as pb;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    Value,
};

use super::print::print;
use super::schema::Schema;
use super::transcode::transcode;
use crate::connect::method;

const ROUNDS: u64 = 1_000;

/// JSON values that are valid for some type, or almost.
#[rustfmt::skip]
const ODD_VALUES: &[&str] = &[
    "null", "true", "false", "0", "2", "-1", "-0", "1.5", "3.0", "-3.0", "1e3", "5e9", "4294967296",
    "2147483648", "18446744073709551615", r#""""#, r#""7""#, r#""+7""#, r#""-7""#, r#""1e3""#,
    r#""4294967296""#, r#""18446744073709551616""#, r#""\u0037""#, r#""1.5s""#, r#""-0.5s""#,
    r#""1m""#, r#""0.0000000001s""#, r#""315576000000s""#, r#""315576000001s""#, r#""AQ""#,
    r#""AQ==""#, r#""AR=""#, r#""-_-_""#, r#""AAAA+/-_""#, r#""A""#, r#""A A=""#,
    r#""LEASE_KIND_SHARED""#, "[]", "[null]", r#"[1,"2"]"#, "[[]]", "{}", "[{}]", r#"{"other":1}"#,
];

fn methods() -> Vec<MethodDescriptor> {
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let is_served = |it: &MethodDescriptor| {
        let path = format!("/{}/{}", it.parent_service().full_name(), it.name());
        method::all().iter().any(|method| method.path == path)
    };
    let all = pool.services().flat_map(|service| Vec::from_iter(service.methods()));
    all.filter(is_served).collect()
}

fn random_number(rng: &mut Rng) -> u64 {
    rng.u64(..).unbounded_shr(rng.u32(..80))
}

fn random_value(rng: &mut Rng, kind: &Kind) -> Value {
    let length = [0, 1, 2, 3, 16, 200][rng.usize(..6)];
    match kind {
        Kind::Bool => Value::Bool(rng.bool()),
        Kind::Int32 => Value::I32(random_number(rng) as i32),
        Kind::Uint32 => Value::U32(random_number(rng) as u32),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(random_number(rng)),
        Kind::String => {
            let letters = ['a', '/', ',', '"', '\\', '\n', '\u{1}', 'é', '😀'];
            Value::String((0..length).map(|_| letters[rng.usize(..letters.len())]).collect())
        }
        Kind::Bytes => Value::Bytes((0..length).map(|_| rng.u8(..)).collect()),
        Kind::Enum(_) => Value::EnumNumber(rng.i32(-1..10)),
        Kind::Message(message) => Value::Message(random_message(rng, message)),
        other => panic!("no HTTP method has the type {other:?}"),
    }
}

fn random_message(rng: &mut Rng, descriptor: &MessageDescriptor) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    if descriptor.package_name() == "google.protobuf" {
        let nanos = rng.i32(0..1_000) * [0, 1, 1_000, 1_000_000][rng.usize(..4)];
        message.set_field_by_name("seconds", Value::I64((random_number(rng) >> 32) as i64));
        message.set_field_by_name("nanos", Value::I32(nanos));
        return message;
    }
    for field in descriptor.fields() {
        let value = match field.kind() {
            _ if rng.bool() => continue,
            // One entry, because `prost-reflect` prints the entries in a random order.
            Kind::Message(entry) if field.is_map() => {
                let key = random_value(rng, &entry.map_entry_key_field().kind());
                let value = random_value(rng, &entry.map_entry_value_field().kind());
                Value::Map(HashMap::from([(key.into_map_key().unwrap(), value)]))
            }
            kind if field.is_list() => {
                Value::List((0..rng.u8(..4)).map(|_| random_value(rng, &kind)).collect())
            }
            kind => random_value(rng, &kind),
        };
        message.set_field(&field, value);
    }
    message
}

/// A request with its fields in any order and under either name. Some values have a wrong type.
fn random_json(rng: &mut Rng, descriptor: &MessageDescriptor) -> String {
    let mut fields = Vec::from_iter(descriptor.fields().filter(|_| rng.bool()));
    rng.shuffle(&mut fields);
    let entry = |field: &FieldDescriptor| {
        let name = if rng.bool() { field.name() } else { field.json_name() };
        let value = match field.is_list() && rng.u8(..8) > 0 {
            true => {
                let items = (0..rng.u8(..4)).map(|_| random_json_value(rng, field));
                format!("[{}]", Vec::from_iter(items).join(","))
            }
            false => random_json_value(rng, field),
        };
        format!("\"{name}\": {value}")
    };
    format!("{{{}}}", Vec::from_iter(fields.iter().map(entry)).join(",\n"))
}

fn random_json_value(rng: &mut Rng, field: &FieldDescriptor) -> String {
    match field.kind() {
        _ if rng.u8(..5) == 0 => ODD_VALUES[rng.usize(..ODD_VALUES.len())].to_owned(),
        Kind::Message(inner) if inner.package_name() != "google.protobuf" => {
            random_json(rng, &inner)
        }
        kind => {
            let mut message = DynamicMessage::new(field.parent_message().clone());
            let value = random_value(rng, &kind);
            message
                .set_field(field, if field.is_list() { Value::List(vec![value]) } else { value });
            let json = serde_json::to_value(message).unwrap();
            let value = &json[field.json_name()];
            value.get(0).unwrap_or(value).to_string()
        }
    }
}

#[test]
fn each_response_is_printed_as_prost_reflect_prints_it() {
    for descriptor in methods().iter().map(MethodDescriptor::output) {
        let schema = Schema::new(&descriptor);
        for seed in 0..ROUNDS {
            let message = random_message(&mut Rng::with_seed(seed), &descriptor);
            let printed = print(&schema, &message.encode_to_vec()).unwrap();
            let expected = serde_json::to_string(&message).unwrap() + "\n";
            assert_eq!(String::from_utf8(printed).unwrap(), expected);
        }
    }
}

#[test]
fn a_map_keeps_the_default_keys_and_values_that_prost_omits() {
    let status = methods().into_iter().find(|it| it.parent_service().name() == "ClusterService");
    let round_trips = [0, 7].map(|id| (id, Default::default())).into();
    let message = pb::StatusResponse { round_trips, ..Default::default() }.encode_to_vec();
    let printed = print(&Schema::new(&status.unwrap().output()), &message).unwrap();
    let expected = serde_json::json!({"roundTrips": {"0": "0s", "7": "0s"}});
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&printed).unwrap(), expected);
}

#[test]
fn each_request_gives_the_message_or_the_error_of_prost_reflect() {
    let (mut accepted, mut refused) = (0, 0);
    for descriptor in methods().iter().map(MethodDescriptor::input) {
        let schema = Schema::new(&descriptor);
        let random = (0..ROUNDS).map(|seed| random_json(&mut Rng::with_seed(seed), &descriptor));
        let one_field = descriptor.fields().flat_map(|field| {
            ODD_VALUES.iter().map(move |value| format!("{{\"{}\":{value}}}", field.name()))
        });
        for json in random.chain(one_field).chain(ODD_VALUES.iter().map(|it| it.to_string())) {
            let mut reader = serde_json::Deserializer::from_slice(json.as_bytes());
            let expected = DynamicMessage::deserialize(descriptor.clone(), &mut reader);
            *if expected.is_ok() { &mut accepted } else { &mut refused } += 1;
            let got = transcode(&schema, json.as_bytes())
                .map(|wire| DynamicMessage::decode(descriptor.clone(), &*wire).unwrap());
            let [got, expected] = [got, expected]
                .map(|it| it.map(|it| it.encode_to_vec()).map_err(|error| error.to_string()));
            assert_eq!(got, expected, "{json}");
        }
    }
    assert!(accepted > ROUNDS && refused > ROUNDS, "{accepted} accepted, {refused} refused");
}
