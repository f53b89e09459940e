//! Reduces a JSON Schema to the keywords that constrained decoding can enforce.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::keywords::{has_look_around, is_asserted_format};
pub use super::keywords::{required, resolve};
use super::{MAX_CONSTRAINT_BYTES, StructuredOutputError, conjunction, format_pattern};

/// The values of the `type` keyword.
pub(super) const TYPES: [&str; 7] = [
    "string", "number", "integer", "boolean", "null", "array", "object",
];

const UNSUPPORTED_KEYWORD: &str = "this use of the schema keyword";

/// No output has this many characters, items or properties.
const UNREACHABLE_COUNT: f64 = 10_000_000.0;

/// How much of a schema is enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Enforcement {
    /// Every keyword. The request fails if one cannot be enforced.
    Strict,
    /// The keywords that the engine supports.
    BestEffort,
    /// Types, properties, items, enumerations and unions.
    Shape,
    /// Only the type of the outermost value.
    TypeOnly,
}

impl Enforcement {
    /// Returns the result of the strongest non-strict level at which `build` succeeds.
    ///
    /// # Errors
    /// Fails if `build` fails at the weakest level.
    pub fn try_non_strict_levels<T, E>(build: impl Fn(Self) -> Result<T, E>) -> Result<T, E> {
        build(Self::BestEffort)
            .or_else(|_| build(Self::Shape))
            .or_else(|_| build(Self::TypeOnly))
    }

    /// Leaves a keyword unenforced.
    ///
    /// # Errors
    /// Fails at the strict level.
    pub fn allow_unenforced(self, keyword: &str) -> Result<(), StructuredOutputError> {
        match self {
            Self::Strict => Err(unsupported_keyword(keyword)),
            _ => Ok(()),
        }
    }

    /// Leaves `keywords` unenforced.
    ///
    /// # Errors
    /// Fails at the strict level if `schema` has one of them.
    pub fn allow_unenforced_keywords(
        self,
        schema: &Value,
        keywords: &[&str],
    ) -> Result<(), StructuredOutputError> {
        let present = keywords
            .iter()
            .find(|keyword| schema.get(keyword).is_some());
        present.map_or(Ok(()), |keyword| self.allow_unenforced(keyword))
    }

    /// Leaves unenforced what an object's schema asserts about names outside its `properties`.
    ///
    /// # Errors
    /// Fails at the strict level if `schema` has such an assertion.
    pub fn skip_undeclared_properties(self, schema: &Value) -> Result<(), StructuredOutputError> {
        if required(schema)
            .iter()
            .any(|name| schema["properties"].get(name).is_none())
        {
            self.allow_unenforced("required")?;
        }
        self.allow_unenforced_keywords(
            schema,
            &[
                "patternProperties",
                "propertyNames",
                "minProperties",
                "maxProperties",
            ],
        )
    }
}

/// A self-contained JSON Schema.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct JsonSchema {
    /// The schema as JSON.
    pub text: String,
    /// The level to which the schema was reduced.
    pub enforcement: Enforcement,
}

impl JsonSchema {
    /// Serializes a schema.
    pub fn new(schema: &Value, enforcement: Enforcement) -> Self {
        Self {
            text: schema.to_string(),
            enforcement,
        }
    }

    /// Parses the schema.
    ///
    /// # Errors
    /// Fails if the text is not JSON.
    pub fn parse(&self) -> Result<Value, StructuredOutputError> {
        serde_json::from_str(&self.text).map_err(|error| {
            StructuredOutputError::Invalid(format!("schema is not valid JSON: {error}"))
        })
    }

    /// Moves to the next weaker level. Returns false if there is none.
    pub(super) fn relax(&mut self) -> bool {
        let weaker = match self.enforcement {
            Enforcement::BestEffort => Enforcement::Shape,
            Enforcement::Shape => Enforcement::TypeOnly,
            Enforcement::Strict | Enforcement::TypeOnly => return false,
        };
        let schema = self.parse().unwrap_or_default();
        let reduced = reduce(&schema, &schema, weaker).unwrap_or_else(|_| json!({}));
        *self = Self::new(&reduced, weaker);
        true
    }
}

/// Returns the error for a keyword of a strict schema that cannot be enforced.
pub fn unsupported_keyword(keyword: &str) -> StructuredOutputError {
    StructuredOutputError::Invalid(format!(
        "{UNSUPPORTED_KEYWORD} `{keyword}` is not supported; remove it, or send the schema in a tool or `response_format` with `strict` set to false"
    ))
}

/// Returns whether an error message stems from [`unsupported_keyword`].
pub fn names_unsupported_keyword(message: &str) -> bool {
    message.contains(UNSUPPORTED_KEYWORD)
}

/// Returns the types that a schema declares or, failing that, implies.
pub fn types(schema: &Value) -> Vec<&'static str> {
    let is_allowed = |name: &&str| match &schema["type"] {
        Value::String(declared) => declared == name,
        Value::Array(declared) => declared.iter().any(|declared| declared == name),
        _ if schema.get("properties").is_some() => *name == "object",
        _ if schema.get("items").is_some() => *name == "array",
        _ => *name != "integer",
    };
    TYPES.into_iter().filter(is_allowed).collect()
}

/// Returns the values that `const` or `enum` allows.
pub fn constants(schema: &Value) -> Option<&[Value]> {
    let only = schema.get("const").map(std::slice::from_ref);
    only.or_else(|| schema["enum"].as_array().map(Vec::as_slice))
}

/// Returns the members of `anyOf` or `oneOf`, or the sole member of `allOf`. A schema that declares
/// properties has no variants, because such members only refine the properties.
pub fn variants(schema: &Value) -> Option<&Vec<Value>> {
    let sole = schema["allOf"].as_array().filter(|all| all.len() == 1);
    let members = schema["anyOf"]
        .as_array()
        .or(schema["oneOf"].as_array())
        .or(sole);
    members.filter(|_| schema.get("properties").is_none())
}

/// Copies `schema`, a part of `root`, without annotations and without the keywords that
/// `enforcement` omits. Reachable `$ref` targets are collected in `$defs`, and the
/// [tags of unions](conjunction::require_tags) become required.
///
/// # Errors
/// Fails if the result is too large, or if a strict schema has a keyword that no engine enforces.
pub fn reduce(
    root: &Value,
    schema: &Value,
    enforcement: Enforcement,
) -> Result<Value, StructuredOutputError> {
    let mut reduced = copy_assertions(root, schema, enforcement)?;
    conjunction::require_tags(&mut reduced);
    Ok(reduced)
}

/// Like [`reduce`], but adds no assertion.
pub(super) fn copy_assertions(
    root: &Value,
    schema: &Value,
    enforcement: Enforcement,
) -> Result<Value, StructuredOutputError> {
    if enforcement == Enforcement::TypeOnly {
        return Ok(match types(schema).as_slice() {
            [only] => json!({"type": only}),
            _ => json!({}),
        });
    }

    let mut reducer = Reducer {
        root,
        enforcement,
        indices: HashMap::new(),
        targets: Vec::new(),
        bytes: 0,
    };
    let mut reduced = reducer.reduce_schema(schema)?;

    let mut definitions = Map::new();
    while let Some(target) = reducer.targets.get(definitions.len()).copied() {
        definitions.insert(
            format!("d{}", definitions.len()),
            reducer.reduce_schema(target)?,
        );
    }
    if !definitions.is_empty() {
        reduced["$defs"] = definitions.into();
    }

    Ok(reduced)
}

struct Reducer<'a> {
    root: &'a Value,
    enforcement: Enforcement,
    /// Maps each `$ref` to its position in `targets`.
    indices: HashMap<&'a str, usize>,
    targets: Vec<&'a Value>,
    /// Bounds the work, because overlapping `$ref` targets are copied repeatedly.
    bytes: usize,
}

impl<'a> Reducer<'a> {
    fn charge(&mut self, bytes: usize) -> Result<(), StructuredOutputError> {
        self.bytes += bytes;
        if self.bytes > MAX_CONSTRAINT_BYTES {
            return Err(StructuredOutputError::too_large());
        }
        Ok(())
    }

    fn reduce_schema(&mut self, schema: &'a Value) -> Result<Value, StructuredOutputError> {
        self.charge(2)?;
        if schema.is_boolean() {
            return Ok(schema.clone());
        }
        let pattern =
            format_pattern::find(schema).filter(|_| self.enforcement != Enforcement::Shape);
        let mut reduced = Map::new();
        for (keyword, value) in schema.as_object().into_iter().flatten() {
            self.charge(1)?;
            let kept = match (keyword.as_str(), pattern) {
                ("format", Some(_)) => None,
                ("pattern", Some(pattern)) => {
                    self.charge(pattern.len())?;
                    Some(Value::from(pattern))
                }
                _ => self.reduce_keyword(keyword, value)?,
            };
            if let Some(value) = kept {
                reduced.insert(keyword.clone(), value);
            }
        }
        // `additionalProperties` would otherwise apply to the properties that the patterns matched.
        if schema.get("patternProperties").is_some() && !reduced.contains_key("patternProperties") {
            reduced.shift_remove("additionalProperties");
        }
        Ok(reduced.into())
    }

    /// Returns `None` to omit the keyword.
    fn reduce_keyword(
        &mut self,
        keyword: &str,
        value: &'a Value,
    ) -> Result<Option<Value>, StructuredOutputError> {
        let is_shape = matches!(
            keyword,
            "type"
                | "properties"
                | "required"
                | "additionalProperties"
                | "items"
                | "prefixItems"
                | "enum"
                | "const"
                | "anyOf"
                | "oneOf"
                | "$ref"
        );

        if self.enforcement == Enforcement::Shape && !is_shape {
            return Ok(None);
        }
        match is_enforceable(self.root, keyword, value) {
            Some(true) => {}
            Some(false) => return self.enforcement.allow_unenforced(keyword).map(|()| None),
            None => return Ok(None),
        }

        Ok(Some(match (keyword, value) {
            ("$ref", Value::String(reference)) => {
                self.charge(reference.len() / 4)?;
                let index = self.indices.entry(reference).or_insert_with(|| {
                    self.targets.extend(resolve(self.root, reference));
                    self.targets.len() - 1
                });
                format!("#/$defs/d{index}").into()
            }
            ("properties" | "patternProperties", Value::Object(schemas)) => {
                let mut reduced = Map::new();
                for (name, schema) in schemas {
                    self.charge(name.len())?;
                    reduced.insert(name.clone(), self.reduce_schema(schema)?);
                }
                reduced.into()
            }
            ("anyOf" | "oneOf" | "allOf" | "prefixItems", Value::Array(schemas)) => {
                let reduced = schemas.iter().map(|schema| self.reduce_schema(schema));
                reduced.collect::<Result<_, _>>()?
            }
            ("items" | "additionalProperties" | "propertyNames", _) => self.reduce_schema(value)?,
            _ => {
                self.charge(value.to_string().len())?;
                value.clone()
            }
        }))
    }
}

/// Removes the upper bounds that no output can reach, which engines may unroll or truncate.
pub fn remove_unreachable_bounds(schema: &mut Value) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(remove_unreachable_bounds),
        Value::Object(members) => members.retain(|keyword, value| {
            if keyword != "const" && keyword != "enum" {
                remove_unreachable_bounds(value);
            }
            !is_unreachable_bound(keyword, value)
        }),
        _ => {}
    }
}

fn is_unreachable_bound(keyword: &str, value: &Value) -> bool {
    matches!(keyword, "maxLength" | "maxItems" | "maxProperties")
        && value
            .as_f64()
            .is_some_and(|count| count >= UNREACHABLE_COUNT)
}

/// Returns whether some engine can enforce a keyword, or `None` if the keyword asserts nothing.
fn is_enforceable(root: &Value, keyword: &str, value: &Value) -> Option<bool> {
    let is_type = |value: &Value| TYPES.iter().any(|name| value == name);
    let items = value.as_array().filter(|items| !items.is_empty());

    Some(match keyword {
        "const" => true,
        _ if value.is_null() || is_unreachable_bound(keyword, value) => return None,
        "uniqueItems" if *value == false => return None,
        "propertyNames" if *value == json!({"type": "string"}) => return None,
        "format" if is_asserted_format(value) => true,
        "type" => {
            is_type(value)
                || items
                    .is_some_and(|items| items.len() <= TYPES.len() && items.iter().all(is_type))
        }
        "$ref" => value
            .as_str()
            .and_then(|path| resolve(root, path))
            .is_some(),
        "properties" | "patternProperties" => value.is_object(),
        "items" | "additionalProperties" | "propertyNames" => {
            value.is_object() || value.is_boolean()
        }
        "enum" | "anyOf" | "oneOf" | "allOf" | "prefixItems" => items.is_some(),
        "required" => value
            .as_array()
            .is_some_and(|names| names.iter().all(Value::is_string)),
        "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" | "multipleOf" => {
            value.is_number()
        }
        "minLength" | "maxLength" | "minItems" | "maxItems" | "minProperties" | "maxProperties" => {
            value.is_u64()
        }
        "pattern" => value
            .as_str()
            .is_some_and(|pattern| !has_look_around(pattern)),
        "uniqueItems"
        | "contains"
        | "not"
        | "if"
        | "dependencies"
        | "dependentRequired"
        | "dependentSchemas"
        | "unevaluatedItems"
        | "unevaluatedProperties"
        | "$dynamicRef"
        | "$recursiveRef" => false,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unenforceable_keywords_are_dropped_unless_strict() {
        for (keyword, value) in [
            ("uniqueItems", json!(true)),
            ("pattern", json!("^(?!a)b")),
            ("type", json!("str")),
            ("$ref", json!("https://example.com/schema")),
            ("enum", json!([])),
        ] {
            let schema = json!({"properties": {keyword: {keyword: value, "minLength": 1}}});
            assert_eq!(
                reduce(&schema, &schema, Enforcement::BestEffort),
                Ok(json!({"properties": {keyword: {"minLength": 1}}}))
            );
            let strict = reduce(&schema, &schema, Enforcement::Strict);
            assert_eq!(strict, Err(unsupported_keyword(keyword)));
        }
    }

    #[test]
    fn subschema_keeps_its_recursive_references_and_loses_annotations() {
        let root = json!({"a": {"$ref": "#/b", "title": "A"}, "b": {"items": {"$ref": "#/b"}, "format": "int32"}});
        assert_eq!(
            reduce(&root, &root["a"], Enforcement::Strict),
            Ok(json!({"$ref": "#/$defs/d0", "$defs": {"d0": {"items": {"$ref": "#/$defs/d0"}}}}))
        );
    }

    #[test]
    fn relaxing_ends_at_the_outermost_type() {
        let value = json!({"type": "array", "items": {"enum": [1]}, "minItems": 2});
        assert!(!JsonSchema::new(&value, Enforcement::Strict).relax());
        let mut schema = JsonSchema::new(&value, Enforcement::BestEffort);
        let steps: Vec<_> =
            std::iter::from_fn(|| schema.relax().then(|| schema.text.clone())).collect();
        assert_eq!(
            steps,
            [
                r#"{"type":"array","items":{"enum":[1]}}"#,
                r#"{"type":"array"}"#
            ]
        );
    }
}
