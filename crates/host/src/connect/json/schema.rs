//! The fields of a message, as plain tables. A lookup in a descriptor costs more than the
//! conversion of the field.

use prost::encoding::WireType;
use prost_reflect::{FieldDescriptor, Kind as DescribedKind, MessageDescriptor};

/// The fields of a message, including those of nested messages.
pub(in crate::connect) struct Schema {
    pub(super) fields: Vec<Field>,
}

pub(super) struct Field {
    pub(super) number: u32,
    /// The name in the proto file. A request may use it in place of `json_name`.
    pub(super) name: String,
    pub(super) json_name: String,
    pub(super) kind: Kind,
    /// Whether the field is a list or a map.
    pub(super) is_repeated: bool,
    /// The name of the `oneof` that contains the field.
    pub(super) oneof: Option<String>,
}

/// The types that the HTTP methods use.
pub(super) enum Kind {
    Bool,
    Int32,
    Uint32,
    Uint64,
    Fixed64,
    String,
    Bytes,
    Duration,
    Timestamp,
    /// The number and the name of each value.
    Enum(Vec<(i32, String)>),
    Message(Schema),
    /// An entry of a map: its key and its value.
    Entry(Box<[Kind; 2]>),
}

impl Schema {
    /// # Panics
    /// If a field has a type that [`Kind`] lacks.
    pub(in crate::connect) fn new(message: &MessageDescriptor) -> Self {
        let field = |field: FieldDescriptor| Field {
            number: field.number(),
            name: field.name().to_owned(),
            json_name: field.json_name().to_owned(),
            kind: Kind::of(&field),
            is_repeated: field.is_list() || field.is_map(),
            oneof: field.containing_oneof().map(|oneof| oneof.name().to_owned()),
        };
        Self { fields: message.fields().map(field).collect() }
    }

    /// The names of the fields, with those of nested messages and the values of enums.
    pub(super) fn describe(&self) -> String {
        let field = |Field { json_name, kind, .. }: &Field| match kind {
            Kind::Message(inner) => format!("{json_name} {}", inner.describe()),
            Kind::Enum(values) => {
                let names = Vec::from_iter(values.iter().skip(1).map(|(_, name)| name.as_str()));
                format!("{json_name} ({})", names.join(" or "))
            }
            _ => json_name.clone(),
        };
        format!("[{}]", Vec::from_iter(self.fields.iter().map(field)).join(", "))
    }
}

impl Kind {
    fn of(field: &FieldDescriptor) -> Self {
        match field.kind() {
            DescribedKind::Bool => Self::Bool,
            DescribedKind::Int32 => Self::Int32,
            DescribedKind::Uint32 => Self::Uint32,
            DescribedKind::Uint64 => Self::Uint64,
            DescribedKind::Fixed64 => Self::Fixed64,
            DescribedKind::String => Self::String,
            DescribedKind::Bytes => Self::Bytes,
            DescribedKind::Enum(it) => {
                Self::Enum(it.values().map(|it| (it.number(), it.name().to_owned())).collect())
            }
            DescribedKind::Message(it) if it.is_map_entry() => {
                let parts = [it.map_entry_key_field(), it.map_entry_value_field()];
                Self::Entry(Box::new(parts.map(|part| Self::of(&part))))
            }
            DescribedKind::Message(it) => match it.full_name() {
                "google.protobuf.Duration" => Self::Duration,
                "google.protobuf.Timestamp" => Self::Timestamp,
                _ => Self::Message(Schema::new(&it)),
            },
            other => panic!("{} has the type {other:?}, which `Kind` lacks", field.full_name()),
        }
    }

    pub(super) fn wire_type(&self) -> WireType {
        match self {
            Self::Bool | Self::Int32 | Self::Uint32 | Self::Uint64 | Self::Enum(_) => {
                WireType::Varint
            }
            Self::Fixed64 => WireType::SixtyFourBit,
            _ => WireType::LengthDelimited,
        }
    }
}
