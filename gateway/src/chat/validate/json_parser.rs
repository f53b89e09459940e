//! JSON parsing with bounded memory.
//!
//! A [`Value`] costs up to 400 bytes for a few bytes of input, so a body size limit alone does not
//! bound memory. Parsing stops when a request's [`ValueBudget`] runs out. Token ids in `prompt`,
//! the only legitimately long arrays, are stored in four bytes each and are not counted.

use std::cell::Cell;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use starling_ids::TokenId;

use crate::chat::validate::ValidationError;

/// Limits the total number of JSON array elements and object members in one request, including JSON
/// nested in strings.
#[derive(Debug)]
pub struct ValueBudget {
    limit: usize,
    used: Cell<usize>,
    /// The top-level field that is parsed as `prompt`.
    prompt_field: &'static str,
}

/// A JSON value in which the arrays of `prompt` are stored compactly.
#[derive(Debug)]
pub enum JsonNode {
    /// Any value other than an array within `prompt`.
    Value(Value),
    /// An array within `prompt`.
    List {
        /// The leading elements that are token ids.
        ids: Vec<TokenId>,
        /// The remaining elements, starting at the first one that is not a token ID.
        rest: Vec<JsonNode>,
    },
}

/// A parsed request body.
#[derive(Debug)]
pub struct ParsedBody {
    /// The parsed body. If `prompt` is an array, it is empty here and stored in [`Self::prompt`].
    pub root: Value,
    /// The top-level member `prompt`, if it is an array.
    pub prompt: Option<JsonNode>,
}

impl ValueBudget {
    /// A budget of `limit` values.
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            prompt_field: "prompt",
            used: Cell::new(0),
        }
    }

    /// Parses the token IDs in `prompt_field` instead of those in `prompt` compactly.
    #[must_use]
    pub fn with_prompt_field(self, prompt_field: &'static str) -> Self {
        Self {
            prompt_field,
            ..self
        }
    }

    /// Parses a request body. After an error, [`Self::check`] distinguishes an exhausted budget
    /// from bad syntax.
    pub fn parse_body(&self, text: &str) -> serde_json::Result<ParsedBody> {
        let prompt = Cell::new(None);
        let root = self.parse_at(text, Position::Root(&prompt))?;
        Ok(ParsedBody {
            root,
            prompt: prompt.take(),
        })
    }

    /// Parses the JSON in the string field `param`. Returns `None` if the string is not JSON.
    pub fn parse_nested(&self, param: &str, text: &str) -> Result<Option<Value>, ValidationError> {
        let value = self.parse_at(text, Position::Other).ok();
        self.check(Some(param)).map(|()| value)
    }

    /// Counts the elements and members within `value`, which this budget has not parsed.
    pub fn charge(&self, param: &str, value: &Value) -> Result<(), ValidationError> {
        self.spend_many(param, count_values(value))
    }

    /// Counts `count` values of the field `param`.
    pub fn spend_many(&self, param: &str, count: usize) -> Result<(), ValidationError> {
        self.used.set(self.used.get() + count);
        self.check(Some(param))
    }

    /// Fails, naming `param`, if the budget ran out.
    pub fn check(&self, param: Option<&str>) -> Result<(), ValidationError> {
        if self.used.get() <= self.limit {
            return Ok(());
        }
        Err(ValidationError::TooManyValues {
            param: param.map(str::to_owned),
            limit: self.limit,
        })
    }

    fn parse_at(&self, text: &str, position: Position<'_>) -> serde_json::Result<Value> {
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let node = self.seed(position).deserialize(&mut deserializer)?;
        deserializer.end()?;
        Ok(node.into_value())
    }

    fn seed<'a>(&'a self, position: Position<'a>) -> NodeSeed<'a> {
        NodeSeed {
            budget: self,
            position,
        }
    }

    fn spend<E: Error>(&self) -> Result<(), E> {
        self.used.set(self.used.get() + 1);
        self.check(None).map_err(E::custom)
    }
}

impl JsonNode {
    /// Converts to a [`Value`]. A [`Self::List`] becomes an empty array, which is enough to report
    /// a type error.
    pub fn into_value(self) -> Value {
        match self {
            Self::Value(value) => value,
            Self::List { .. } => Value::Array(Vec::new()),
        }
    }

    fn as_token_id(&self) -> Option<TokenId> {
        let Self::Value(value) = self else {
            return None;
        };
        value.as_u64()?.try_into().ok()
    }
}

fn count_values(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.len() + items.iter().map(count_values).sum::<usize>(),
        Value::Object(members) => members.len() + members.values().map(count_values).sum::<usize>(),
        _ => 0,
    }
}

/// Estimates the heap memory that `value` owns.
pub fn heap_bytes(value: &Value) -> usize {
    const MEMBER_BYTES: usize = size_of::<(String, Value)>() + 3 * size_of::<usize>();
    match value {
        Value::String(text) => text.capacity(),
        Value::Array(items) => {
            items.capacity() * size_of::<Value>() + items.iter().map(heap_bytes).sum::<usize>()
        }
        Value::Object(members) => {
            let contents: usize = members
                .iter()
                .map(|(key, value)| key.len() + heap_bytes(value))
                .sum();
            members.len().max(3) * MEMBER_BYTES + contents
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}

#[derive(Clone, Copy)]
enum Position<'a> {
    /// The top-level object. If its `prompt` is an array, the array is stored in the cell.
    Root(&'a Cell<Option<JsonNode>>),
    Prompt,
    Other,
}

#[derive(Clone, Copy)]
struct NodeSeed<'a> {
    budget: &'a ValueBudget,
    position: Position<'a>,
}

impl<'de> DeserializeSeed<'de> for NodeSeed<'_> {
    type Value = JsonNode;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<JsonNode, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for NodeSeed<'_> {
    type Value = JsonNode;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<JsonNode, E> {
        Ok(JsonNode::Value(Value::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<JsonNode, E> {
        Ok(JsonNode::Value(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<JsonNode, E> {
        Ok(JsonNode::Value(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<JsonNode, E> {
        Ok(JsonNode::Value(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<JsonNode, E> {
        Ok(JsonNode::Value(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<JsonNode, E> {
        Ok(JsonNode::Value(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<JsonNode, A::Error> {
        if !matches!(self.position, Position::Prompt) {
            let mut items = Vec::new();
            while let Some(node) = elements.next_element_seed(self.budget.seed(Position::Other))? {
                self.budget.spend()?;
                items.push(node.into_value());
            }
            return Ok(JsonNode::Value(Value::Array(items)));
        }
        let mut ids = Vec::new();
        let mut rest = Vec::new();
        while let Some(node) = elements.next_element_seed(self)? {
            match node.as_token_id() {
                Some(id) if rest.is_empty() => ids.push(id),
                _ => {
                    self.budget.spend()?;
                    rest.push(node);
                }
            }
        }
        Ok(JsonNode::List { ids, rest })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<JsonNode, A::Error> {
        let mut map = Map::new();
        while let Some(key) = members.next_key::<String>()? {
            self.budget.spend()?;
            let value = match self.position {
                Position::Root(prompt) if key == self.budget.prompt_field => {
                    match members.next_value_seed(self.budget.seed(Position::Prompt))? {
                        JsonNode::Value(value) => value,
                        list => {
                            prompt.set(Some(list));
                            Value::Array(Vec::new())
                        }
                    }
                }
                _ => members
                    .next_value_seed(self.budget.seed(Position::Other))?
                    .into_value(),
            };
            map.insert(key, value);
        }
        Ok(JsonNode::Value(Value::Object(map)))
    }
}
