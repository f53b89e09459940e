//! A dynamically typed value for event fields whose schema varies by engine and version.

use std::fmt;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// Preserves strings, integers, lists and string-keyed maps, and discards other values.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) enum DynamicValue {
    #[default]
    Nil,
    Text(String),
    Integer(i128),
    List(Vec<DynamicValue>),
    Map(Vec<(String, DynamicValue)>),
    /// A float, byte string or boolean.
    Other,
}

impl DynamicValue {
    pub(super) fn as_str(&self) -> Option<&str> {
        if let Self::Text(text) = self {
            Some(text)
        } else {
            None
        }
    }

    /// Returns the list's elements, or an empty slice for any other value.
    pub(super) fn items(&self) -> &[Self] {
        if let Self::List(items) = self {
            items
        } else {
            &[]
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let Self::Map(pairs) = self else { return None };
        pairs
            .iter()
            .find_map(|(name, value)| (name == key).then_some(value))
    }
}

impl<'de> Deserialize<'de> for DynamicValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ValueVisitor;

        impl<'de> Visitor<'de> for ValueVisitor {
            type Value = DynamicValue;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("anything")
            }
            fn visit_unit<E>(self) -> Result<DynamicValue, E> {
                Ok(DynamicValue::Nil)
            }
            fn visit_none<E>(self) -> Result<DynamicValue, E> {
                Ok(DynamicValue::Nil)
            }
            fn visit_str<E>(self, text: &str) -> Result<DynamicValue, E> {
                Ok(DynamicValue::Text(text.to_owned()))
            }
            fn visit_bool<E>(self, _: bool) -> Result<DynamicValue, E> {
                Ok(DynamicValue::Other)
            }
            fn visit_u64<E>(self, number: u64) -> Result<DynamicValue, E> {
                Ok(DynamicValue::Integer(number.into()))
            }
            fn visit_i64<E>(self, number: i64) -> Result<DynamicValue, E> {
                Ok(DynamicValue::Integer(number.into()))
            }
            fn visit_f64<E>(self, _: f64) -> Result<DynamicValue, E> {
                Ok(DynamicValue::Other)
            }
            fn visit_bytes<E>(self, _: &[u8]) -> Result<DynamicValue, E> {
                Ok(DynamicValue::Other)
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<DynamicValue, A::Error> {
                let mut items = Vec::new();
                while let Some(item) = seq.next_element()? {
                    items.push(item);
                }
                Ok(DynamicValue::List(items))
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<DynamicValue, A::Error> {
                let mut pairs = Vec::new();
                while let Some((key, value)) = map.next_entry::<DynamicValue, DynamicValue>()? {
                    if let DynamicValue::Text(name) = key {
                        pairs.push((name, value));
                    }
                }
                Ok(DynamicValue::Map(pairs))
            }
        }

        deserializer.deserialize_any(ValueVisitor)
    }
}
