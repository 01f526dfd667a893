//! A validation pass over any JSON. It refuses bad syntax, too many values, duplicate fields, and
//! numbers that lose precision.

use std::collections::BTreeSet;
use std::fmt;

use leasehold_limits::table::JSON_VALUES;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

pub(super) fn check(json: &[u8]) -> serde_json::Result<()> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    StrictVisitor { values: &mut 0 }.deserialize(&mut reader)?;
    reader.end()
}

struct StrictVisitor<'a> {
    values: &'a mut usize,
}

impl<'de> DeserializeSeed<'de> for StrictVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        *self.values += 1;
        if *self.values > JSON_VALUES.value {
            return Err(D::Error::custom(JSON_VALUES.reached()));
        }
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for StrictVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        match number.abs() < (1_u64 << f64::MANTISSA_DIGITS) as f64 {
            true => Ok(()),
            false => {
                Err(E::custom("this number would lose precision; send its digits as a string"))
            }
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(StrictVisitor { values: self.values })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut seen = BTreeSet::new();
        while let Some(mut name) = fields.next_key::<String>()? {
            // `lockDelay` and `lock_delay` are the same field.
            name.retain(|letter| letter != '_');
            name.make_ascii_lowercase();
            if !seen.insert(name) {
                return Err(A::Error::custom("this field is sent twice"));
            }
            fields.next_value_seed(StrictVisitor { values: self.values })?;
        }
        Ok(())
    }
}
