//! Looks up the JSON types that a tool's schema permits for an argument.

use serde_json::Value as Json;

use super::parser::Tool;

/// Bounds the subschemas and enum values visited per lookup, since references may form cycles.
const MAX_VISITS: usize = 128;

/// A set of JSON types. Empty if the schema declares none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct JsonTypes(u8);

impl JsonTypes {
    pub(super) const UNKNOWN: Self = Self(0);
    pub(super) const STRING: Self = Self(1);
    pub(super) const NULL: Self = Self(2);
    pub(super) const BOOLEAN: Self = Self(4);
    pub(super) const NUMBER: Self = Self(8);
    pub(super) const ARRAY: Self = Self(16);
    pub(super) const OBJECT: Self = Self(32);

    /// Returns the types of argument `key` of the tool called `name`.
    pub(super) fn of_argument(tools: &[Tool], name: &str, key: &str) -> Self {
        let Some(tool) = tools.iter().find(|tool| tool.name == name) else {
            return Self::UNKNOWN;
        };
        let root = &tool.parameters;
        let objects = expand(root, vec![root]).into_iter();
        let mut properties: Vec<_> = objects
            .filter_map(|object| object["properties"].get(key))
            .collect();
        if properties.is_empty() {
            properties.push(&root["additionalProperties"]);
        }
        let types = expand(root, properties).into_iter().flat_map(|schema| {
            let names = items(&schema["type"]).chain([&schema["type"]]);
            let values = items(&schema["enum"]).chain(schema.get("const"));
            let nullable = (schema["nullable"] == true).then_some(Self::NULL);
            names
                .map(Self::named)
                .chain(values.map(Self::of_value))
                .chain(nullable)
        });
        Self(types.fold(0, |bits, types| bits | types.0))
    }

    pub(super) fn contains(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(super) fn excludes_strings(self) -> bool {
        self != Self::UNKNOWN && !self.contains(Self::STRING)
    }

    fn named(name: &Json) -> Self {
        match name.as_str() {
            Some("string") => Self::STRING,
            Some("null") => Self::NULL,
            Some("boolean") => Self::BOOLEAN,
            Some("integer" | "number") => Self::NUMBER,
            Some("array") => Self::ARRAY,
            Some("object") => Self::OBJECT,
            _ => Self::UNKNOWN,
        }
    }

    fn of_value(value: &Json) -> Self {
        match value {
            Json::String(_) => Self::STRING,
            Json::Null => Self::NULL,
            Json::Bool(_) => Self::BOOLEAN,
            Json::Number(_) => Self::NUMBER,
            Json::Array(_) => Self::ARRAY,
            Json::Object(_) => Self::OBJECT,
        }
    }
}

/// Returns the argument names that the tool called `name` declares.
pub(super) fn declared_keys<'a>(tools: &'a [Tool], name: &str) -> impl Iterator<Item = &'a str> {
    let tool = tools.iter().find(|tool| tool.name == name);
    let objects = tool.map(|tool| expand(&tool.parameters, vec![&tool.parameters]));
    objects
        .into_iter()
        .flatten()
        .filter_map(|object| object["properties"].as_object())
        .flat_map(|properties| properties.keys().map(String::as_str))
}

fn items(list: &Json) -> impl Iterator<Item = &Json> {
    list.as_array().into_iter().flatten().take(MAX_VISITS)
}

/// Adds the subschemas that `schemas` reach through `$ref`, `anyOf`, `oneOf` and `allOf`.
fn expand<'a>(root: &'a Json, mut schemas: Vec<&'a Json>) -> Vec<&'a Json> {
    const MAX_REFERENCE_BYTES: usize = 512;
    let mut next = 0;
    while next < schemas.len() && schemas.len() < MAX_VISITS {
        let schema = schemas[next];
        next += 1;
        let reference = schema["$ref"]
            .as_str()
            .filter(|text| text.len() <= MAX_REFERENCE_BYTES);
        schemas.extend(reference.and_then(|text| root.pointer(text.strip_prefix('#')?)));
        for keyword in ["anyOf", "oneOf", "allOf"] {
            schemas.extend(items(&schema[keyword]));
        }
    }
    schemas
}
