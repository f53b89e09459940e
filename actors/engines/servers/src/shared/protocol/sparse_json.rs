//! Parses JSON without building the members that the caller does not read.
//!
//! Most of a token's event repeats the request's ID, model and time, and vLLM's first event repeats
//! the whole prompt. Building a member costs an allocation and a hash, and skipping it costs neither.

use std::borrow::Cow;
use std::fmt;

use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// These members are null in nearly every event, and are then left out. Indexing still gives null.
const USUALLY_NULL: [&str; 3] = ["finish_reason", "logprobs", "usage"];

/// Parses `json` without the members named in `unread`, at any depth.
pub(crate) fn parse(json: &[u8], unread: &[&str]) -> Option<Value> {
    // One check of the whole text is cheaper than one for each string.
    let mut deserializer = serde_json::Deserializer::from_str(str::from_utf8(json).ok()?);
    let value = Sparse(unread).deserialize(&mut deserializer).ok()?;
    deserializer.end().ok().map(|()| value)
}

#[derive(Clone, Copy)]
struct Sparse<'a>(&'a [&'a str]);

#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> DeserializeSeed<'de> for Sparse<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! visit_scalars {
    ($($method:ident($type:ty)),*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<Value, E> {
            Ok(value.into())
        }
    )*};
}

impl<'de> Visitor<'de> for Sparse<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JSON")
    }

    visit_scalars!(
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(Name(name)) = members.next_key()? {
            if self.0.contains(&&*name) {
                members.next_value::<IgnoredAny>()?;
                continue;
            }

            let value = match &*name {
                // Its member names are the text of tokens.
                "top_logprobs" => members.next_value()?,
                _ => members.next_value_seed(self)?,
            };
            if !(value.is_null() && USUALLY_NULL.contains(&&*name)) {
                object.insert(name.into_owned(), value);
            }
        }
        Ok(Value::Object(object))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_unread_members_are_missing() {
        let json = br#"{"id":"a","list":[{"\u0069d":[1,2],"k\n":[-1,2,0.5,true,null,"id"]}]}"#;

        let expected = json!({"list": [{"k\n": [-1, 2, 0.5, true, null, "id"]}]});
        assert_eq!(parse(json, &["id"]), Some(expected));
        assert_eq!(parse(json, &[]), serde_json::from_slice(json).ok());
    }

    #[test]
    fn only_the_usual_nulls_are_missing() {
        let json = br#"{"usage":null,"logprobs":{"token":null,"top_logprobs":[{"usage":null}]}}"#;

        let expected = json!({"logprobs": {"token": null, "top_logprobs": [{"usage": null}]}});
        assert_eq!(parse(json, &[]), Some(expected));
    }

    #[test]
    fn unread_members_must_still_be_json() {
        for json in [
            &br#"{"id":[1,}"#[..],
            b"{\"id\":\"\xff\"}",
            br#"{"id":1} 2"#,
        ] {
            assert_eq!(parse(json, &["id"]), None);
        }
    }
}
