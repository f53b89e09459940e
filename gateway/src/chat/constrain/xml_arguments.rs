//! Builds the format of tool arguments that are written as one XML-like element each.

use serde_json::Value;
use starling_protocol::structured_output::schema::{
    self, Enforcement, JsonSchema, unsupported_keyword,
};
use starling_protocol::structured_output::{
    Format, MAX_CONSTRAINT_BYTES, StructuredOutputError, ValueSyntax, conjunction,
};

use super::call_syntax::XmlSyntax;
use crate::chat::render::chat_template::render_tool_calls::type_of;

/// Bounds references, unions and nested elements, because a [`Format`] cannot be recursive.
const MAX_DEPTH: usize = 10;

type BuildResult<T = Format> = Result<T, StructuredOutputError>;

/// Matches the arguments that `root` describes, and then `end`.
pub(super) fn build(
    syntax: XmlSyntax,
    root: &Value,
    enforcement: Enforcement,
    end: &str,
) -> BuildResult {
    let mut builder = ElementBuilder {
        syntax,
        root,
        enforcement,
        bytes: 0,
    };
    let objects = builder.flatten(root, 0)?.into_iter();
    let formats: BuildResult<_> = objects
        .map(|object| builder.properties(object, end, 0))
        .collect();
    formats.map(Format::one_of)
}

struct ElementBuilder<'a> {
    syntax: XmlSyntax,
    root: &'a Value,
    enforcement: Enforcement,
    /// Bounds the work, because references can expand exponentially.
    bytes: usize,
}

impl<'a> ElementBuilder<'a> {
    fn charge(&mut self, bytes: usize) -> BuildResult<()> {
        self.bytes += bytes;
        if self.bytes > MAX_CONSTRAINT_BYTES {
            return Err(StructuredOutputError::too_large());
        }
        Ok(())
    }

    /// Resolves references and unions into a non-empty list of alternatives.
    fn flatten(&mut self, schema: &'a Value, depth: usize) -> BuildResult<Vec<&'a Value>> {
        self.charge(4)?;
        if depth > MAX_DEPTH {
            return Err(unsupported_keyword("$ref"));
        }
        if let Some(keyword) = conjunction::find_keyword(self.root, schema) {
            self.enforcement.allow_unenforced(keyword)?;
        }
        let reference = schema["$ref"].as_str();
        if let Some(target) = reference.and_then(|path| schema::resolve(self.root, path)) {
            return self.flatten(target, depth + 1);
        }
        let Some(variants) = schema::variants(schema) else {
            return Ok(vec![schema]);
        };
        let nested: BuildResult<Vec<_>> = variants
            .iter()
            .map(|variant| self.flatten(variant, depth + 1))
            .collect();
        Ok(nested?.concat())
    }

    fn properties(&mut self, schema: &'a Value, end: &str, depth: usize) -> BuildResult {
        let required = schema::required(schema);
        self.charge(schema["required"].to_string().len() + end.len())?;
        self.enforcement.skip_undeclared_properties(schema)?;

        let properties = schema["properties"].as_object();
        let is_free_form = match &schema["additionalProperties"] {
            Value::Null => properties.is_none(),
            other => *other != false && properties.is_none_or(serde_json::Map::is_empty),
        };
        if is_free_form {
            if schema["additionalProperties"].is_object() {
                self.enforcement.allow_unenforced("additionalProperties")?;
            }
            return Ok(Format::until(end));
        }

        let mut elements = Vec::new();
        for (key, property) in properties.into_iter().flatten() {
            self.charge(1)?;
            if required.contains(key.as_str()) {
                elements.push(self.element(key, property, depth)?);
            } else if *property != false {
                elements.push(self.element(key, property, depth)?.optional());
            }
        }

        elements.push(Format::literal(end));
        Ok(Format::sequence(elements))
    }

    fn element(&mut self, key: &str, schema: &'a Value, depth: usize) -> BuildResult {
        let end = self.syntax.end.replace("{key}", key);
        let mut branches = Vec::new();
        for variant in self.flatten(schema, depth)? {
            for (type_name, value) in self.values(variant, &end, depth)? {
                let begin = self
                    .syntax
                    .begin
                    .replace("{type}", &type_name.replace("integer", "number"))
                    .replace("{is_string}", &(type_name == "string").to_string())
                    .replace("{key}", key);
                self.charge(begin.len() + end.len())?;
                branches.push(Format::sequence([Format::Literal(begin), value]));
            }
        }
        Ok(Format::sequence([
            Format::one_of(branches),
            Format::literal(self.syntax.separator),
        ]))
    }

    /// Returns, for each type that `schema` allows, the format of a value followed by `end`.
    fn values(
        &mut self,
        schema: &'a Value,
        end: &str,
        depth: usize,
    ) -> BuildResult<Vec<(&'static str, Format)>> {
        let padded_end = format!("{}{end}", self.syntax.padding);
        let literal = |text: &str| Format::Literal(format!("{text}{padded_end}"));

        let mut values = Vec::new();
        if let Some(constants) = schema::constants(schema) {
            for constant in constants {
                let format = literal(constant.as_str().unwrap_or(&constant.to_string()));
                self.charge(format.size_bytes())?;
                values.push((type_of(constant), format));
            }
            return Ok(values);
        }

        for type_name in schema::types(schema) {
            let format = match type_name {
                "null" => literal("null"),
                "boolean" if self.syntax.has_python_booleans => {
                    Format::OneOf(["true", "false", "True", "False"].map(literal).into())
                }
                "boolean" => Format::OneOf(["true", "false"].map(literal).into()),
                "string" if self.is_free_string(schema) => Format::until(end),
                "string" => self.typed_value(
                    schema,
                    type_name,
                    ValueSyntax::RawString(padded_end.clone()),
                )?,
                "object" if self.syntax.is_nested => self.properties(schema, end, depth + 1)?,
                "array" if self.syntax.is_nested => self.items(schema, end, depth + 1)?,
                _ => Format::sequence([
                    self.typed_value(schema, type_name, ValueSyntax::Json)?,
                    literal(""),
                ]),
            };
            values.push((type_name, format));
        }

        Ok(values)
    }

    /// Counting the characters of an unquoted string is slow in most engines, so only a strict
    /// schema limits the length.
    fn is_free_string(&self, schema: &Value) -> bool {
        let has = |keyword| schema.get(keyword).is_some();
        let has_length =
            self.enforcement == Enforcement::Strict && (has("minLength") || has("maxLength"));
        !(has_length || has("pattern") || has("format"))
    }

    fn typed_value(&mut self, schema: &Value, type_name: &str, syntax: ValueSyntax) -> BuildResult {
        let mut standalone = match schema::reduce(self.root, schema, self.enforcement)? {
            Value::Object(keywords) => keywords,
            _ => serde_json::Map::new(),
        };
        standalone.insert("type".to_owned(), type_name.into());
        let schema = JsonSchema::new(&standalone.into(), self.enforcement);
        self.charge(schema.text.len())?;
        Ok(Format::Value(schema, syntax))
    }

    fn items(&mut self, schema: &'a Value, end: &str, depth: usize) -> BuildResult {
        self.enforcement
            .allow_unenforced_keywords(schema, &["prefixItems", "minItems", "maxItems"])?;
        let Some(item) = schema.get("items") else {
            return Ok(Format::until(end));
        };
        let items = self.element("item", item, depth)?.repeated();
        Ok(Format::sequence([items, Format::literal(end)]))
    }
}
