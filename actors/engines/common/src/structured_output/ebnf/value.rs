//! Lowers a JSON Schema to grammar rules, for the syntaxes that an engine cannot compile itself.
//!
//! The rules may match fewer values than the schema allows: properties have a fixed order, and an
//! object that declares properties gets no others.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};
use starling_protocol::structured_output::schema::{
    self, Enforcement, JsonSchema, unsupported_keyword,
};
use starling_protocol::structured_output::{StructuredOutputError, ValueSyntax, conjunction};

use super::rules::{Expression, RuleSet, alternatives, escape, quote, repeat};
use super::{free_text, number, regex};

const GEMMA_QUOTE: &str = "<|\"|>";
static ANY_VALUE: Value = Value::Null;

pub(super) fn lower(rules: &mut RuleSet, schema: &JsonSchema, syntax: &ValueSyntax) -> Expression {
    let root = schema.parse()?;
    let mut writer = ValueWriter {
        rules,
        root: &root,
        syntax,
        enforcement: schema.enforcement,
        shared: HashMap::new(),
        pending: Vec::new(),
        free_string: None,
    };
    let start = writer.value(&root, *syntax == ValueSyntax::Python)?;
    while let Some(rule) = writer.pending.pop() {
        let body = writer.value(rule.schema, rule.is_arguments)?;
        writer.rules.define(&rule.name, &body);
    }
    Ok(start)
}

struct ValueWriter<'a> {
    rules: &'a mut RuleSet,
    root: &'a Value,
    syntax: &'a ValueSyntax,
    enforcement: Enforcement,
    /// Rule names, keyed by the `$ref` and whether the value is written as keyword arguments.
    shared: HashMap<(&'a str, bool), String>,
    /// A worklist, so that a chain of references cannot overflow the stack.
    pending: Vec<PendingRule<'a>>,
    /// The rule for an unconstrained string that ends at a marker.
    free_string: Option<String>,
}

struct PendingRule<'a> {
    name: String,
    schema: &'a Value,
    is_arguments: bool,
}

impl<'a> ValueWriter<'a> {
    /// With `is_arguments`, the value is an object that is written as Python keyword arguments.
    fn value(&mut self, schema: &'a Value, is_arguments: bool) -> Expression {
        self.rules.check_size()?;
        if let Some(keyword) = conjunction::find_keyword(self.root, schema) {
            self.enforcement.allow_unenforced(keyword)?;
        }

        let branches: Result<Vec<_>, _> = if let Some(path) = schema["$ref"].as_str() {
            let target =
                schema::resolve(self.root, path).ok_or_else(|| unsupported_keyword("$ref"))?;
            return Ok(self.shared_rule(path, target, is_arguments));
        } else if let Some(variants) = schema::variants(schema) {
            variants
                .iter()
                .map(|variant| self.value(variant, is_arguments))
                .collect()
        } else if is_arguments {
            return self.members(schema, true);
        } else if let Some(values) = schema::constants(schema) {
            Ok(values.iter().map(|value| self.constant(value)).collect())
        } else {
            schema::types(schema)
                .iter()
                .map(|name| self.typed(schema, name))
                .collect()
        };

        match branches? {
            none if none.is_empty() => Err(unsupported_keyword("type")),
            branches => Ok(self.rules.rule(alternatives(branches))),
        }
    }

    fn nested(&mut self, schema: &'a Value) -> Expression {
        match schema.as_object() {
            Some(keywords) if !keywords.is_empty() => self.value(schema, false),
            _ => Ok(self.shared_rule("", &ANY_VALUE, false)),
        }
    }

    fn shared_rule(&mut self, path: &'a str, schema: &'a Value, is_arguments: bool) -> String {
        let name = self.shared.entry((path, is_arguments)).or_insert_with(|| {
            let name = self.rules.reserve();
            self.pending.push(PendingRule {
                name: name.clone(),
                schema,
                is_arguments,
            });
            name
        });
        name.clone()
    }

    fn typed(&mut self, schema: &'a Value, name: &str) -> Expression {
        match name {
            "string" => self.string(schema),
            "integer" => self.number(schema, false),
            "number" => self.number(schema, true),
            "boolean" => Ok(alternatives(
                [true, false].map(|value| self.constant(&value.into())),
            )),
            "array" => Ok(format!(r#""[" {} "]""#, self.items(schema)?)),
            "object" => Ok(format!(r#""{{" {} "}}""#, self.members(schema, false)?)),
            _ => Ok(self.constant(&Value::Null)),
        }
    }

    fn comma(&self) -> &'static str {
        match self.syntax {
            ValueSyntax::Gemma => r#" "," "#,
            _ => r#" "," " "? "#,
        }
    }

    fn constant(&self, value: &Value) -> String {
        match (value, self.syntax) {
            (Value::Null, ValueSyntax::Python) => quote("None"),
            (Value::Bool(true), ValueSyntax::Python) => quote("True"),
            (Value::Bool(false), ValueSyntax::Python) => quote("False"),
            (Value::String(text), ValueSyntax::Python) if text.escape_debug().eq(text.chars()) => {
                alternatives([quote(&value.to_string()), quote(&format!("'{text}'"))])
            }
            (Value::String(text), ValueSyntax::Gemma) => {
                [GEMMA_QUOTE, &format!("{text}{GEMMA_QUOTE}")]
                    .map(quote)
                    .join(" ")
            }
            (Value::Array(items), _) => {
                let items: Vec<_> = items.iter().map(|item| self.constant(item)).collect();
                format!(r#""[" {} "]""#, items.join(self.comma()))
            }
            (Value::Object(fields), _) => {
                let field = |(name, value): (&String, _)| {
                    format!("{} {}", self.key(name, false), self.constant(value))
                };

                let fields: Vec<_> = fields.iter().map(field).collect();
                format!(r#""{{" {} "}}""#, fields.join(self.comma()))
            }
            _ => quote(&value.to_string()),
        }
    }

    fn number(&mut self, schema: &Value, has_fraction: bool) -> Expression {
        self.enforcement
            .allow_unenforced_keywords(schema, &["multipleOf"])?;
        let is_bounded = number::BOUNDS
            .iter()
            .any(|bound| schema.get(bound).is_some());
        let range = is_bounded
            .then(|| number::range_pattern(schema, has_fraction))
            .flatten();
        if range.is_none() {
            self.enforcement
                .allow_unenforced_keywords(schema, &number::BOUNDS)?;
        }
        let unbounded = if has_fraction {
            number::NUMBER
        } else {
            number::INTEGER
        };
        let pattern = range.as_deref().unwrap_or(unbounded);
        regex::lower(self.rules, pattern).ok_or_else(|| unsupported_keyword("type"))
    }

    fn string(&mut self, schema: &Value) -> Expression {
        Ok(match self.syntax {
            ValueSyntax::Json => self.quoted_string(schema, '"')?,
            ValueSyntax::Python => alternatives([
                self.quoted_string(schema, '"')?,
                self.quoted_string(schema, '\'')?,
            ]),
            ValueSyntax::Gemma => format!(
                "{} {}",
                quote(GEMMA_QUOTE),
                self.raw_string(schema, GEMMA_QUOTE)?
            ),
            ValueSyntax::RawString(end) => self.raw_string(schema, end)?,
        })
    }

    fn quoted_string(&mut self, schema: &Value, delimiter: char) -> Expression {
        let special = escape(delimiter) + &escape('\\');
        let plain = self.rules.class(&format!(r"^{special}\u0000-\u001F"));
        let escaped = self.rules.class(&format!("{special}bfnrt"));
        let hex = self.rules.class("0-9a-fA-F");
        let character = self.rules.lexeme(format!(
            r#"{plain} | "\\" {escaped} | "\\u" {hex} {hex} {hex} {hex}"#
        ));
        let body = self.string_body(schema, &character, Some(delimiter))?;
        let body = body.unwrap_or_else(|| format!("{character}*"));
        let delimiter = quote(&delimiter.to_string());
        Ok(self.rules.lexeme(format!("{delimiter} {body} {delimiter}")))
    }

    fn raw_string(&mut self, schema: &Value, end: &str) -> Expression {
        let character = self.rules.class(r"^\u0000");
        Ok(match self.string_body(schema, &character, None)? {
            Some(body) => free_text::terminated(self.rules, &body, end),
            None => self
                .free_string
                .get_or_insert_with(|| free_text::until(self.rules, end, &[]))
                .clone(),
        })
    }

    /// Returns `None` if the string is unconstrained.
    fn string_body(
        &mut self,
        schema: &Value,
        character: &str,
        delimiter: Option<char>,
    ) -> Result<Option<String>, StructuredOutputError> {
        const LENGTHS: [&str; 2] = ["minLength", "maxLength"];
        let pattern = schema["pattern"].as_str().map(str::to_owned);
        let pattern = pattern.or_else(|| regex::format_pattern(schema["format"].as_str()?));
        if let Some(pattern) = pattern
            && let Some(body) = regex::lower_string(self.rules, &pattern, character, delimiter)
        {
            self.enforcement
                .allow_unenforced_keywords(schema, &LENGTHS)?;
            return Ok(Some(body));
        }

        self.enforcement
            .allow_unenforced_keywords(schema, &["pattern", "format"])?;
        let body = match LENGTHS.map(|keyword| schema[keyword].as_u64()) {
            [None | Some(0), None] => return Ok(None),
            [min, max] => repeat(character, min.unwrap_or(0), max),
        };
        if body.is_none() {
            self.enforcement
                .allow_unenforced_keywords(schema, &LENGTHS)?;
        }

        Ok(body)
    }

    fn items(&mut self, schema: &'a Value) -> Expression {
        const COUNTS: [&str; 2] = ["minItems", "maxItems"];
        let [min, max] = COUNTS.map(|keyword| schema[keyword].as_u64());
        let min = min.unwrap_or(0);

        if let Some(tuple) = schema["prefixItems"].as_array() {
            if !(min..=max.unwrap_or(u64::MAX)).contains(&(tuple.len() as u64)) {
                self.enforcement.allow_unenforced("prefixItems")?;
            }
            let items: Result<Vec<_>, _> = tuple.iter().map(|item| self.nested(item)).collect();
            return Ok(items?.join(self.comma()));
        }

        if max == Some(0) || schema["items"] == false {
            return Ok(quote(""));
        }

        let item = self.nested(&schema["items"])?;
        let next = format!("{}{item}", self.comma());
        let rest = repeat(&next, min.saturating_sub(1), max.map(|max| max - 1));
        if rest.is_none() {
            self.enforcement
                .allow_unenforced_keywords(schema, &COUNTS)?;
        }
        let rest = rest.unwrap_or_else(|| format!("({next})*"));

        Ok(format!(
            "({item} {rest}){}",
            if min == 0 { "?" } else { "" }
        ))
    }

    /// Matches a property name and the delimiter after it.
    fn key(&self, name: &str, is_arguments: bool) -> String {
        match self.syntax {
            _ if is_arguments => quote(&format!("{name}=")),
            ValueSyntax::Gemma => quote(&format!("{name}:")),
            _ => format!(r#"{} ":" " "?"#, self.constant(&name.into())),
        }
    }

    /// Matches the contents of an object.
    fn members(&mut self, schema: &'a Value, is_arguments: bool) -> Expression {
        self.enforcement.skip_undeclared_properties(schema)?;
        if let Some(properties) = schema["properties"]
            .as_object()
            .filter(|all| !all.is_empty())
        {
            return self.properties(properties, &schema::required(schema), is_arguments);
        }
        if schema["additionalProperties"] == false {
            return Ok(quote(""));
        }
        let key = match self.syntax {
            _ if is_arguments => regex::lower(self.rules, r"[a-zA-Z_]\w*="),
            ValueSyntax::Gemma => regex::lower(self.rules, r"[\w.-]+:"),
            _ => Some(format!(r#"{} ":" " "?"#, self.string(&ANY_VALUE)?)),
        };
        let key = key.ok_or_else(|| unsupported_keyword("additionalProperties"))?;
        let member = format!("{key} {}", self.nested(&schema["additionalProperties"])?);
        Ok(format!("({member} ({}{member})*)?", self.comma()))
    }

    fn properties(
        &mut self,
        properties: &'a Map<String, Value>,
        required: &HashSet<&str>,
        is_arguments: bool,
    ) -> Expression {
        let mut properties: Vec<_> = properties
            .iter()
            .filter(|(_, schema)| **schema != false)
            .collect();
        if *self.syntax == ValueSyntax::Gemma {
            // Gemma's chat template sorts keys, so the model writes them in that order.
            properties.sort_by_cached_key(|(name, _)| name.to_lowercase());
        }

        // Both match the remaining properties: `first` at the start of the object, and `rest` after
        // another property.
        let mut first = quote("");
        let mut rest = quote("");
        let comma = self.comma();
        for (name, schema) in properties.into_iter().rev() {
            let present = format!(
                "{} {} {rest}",
                self.key(name, is_arguments),
                self.nested(schema)?
            );
            let present = self.rules.rule(present);
            if required.contains(name.as_str()) {
                rest = format!("{comma}{present}");
                first = present;
            } else {
                rest = self.rules.rule(format!("{comma}{present} | {rest}"));
                first = self.rules.rule(format!("{present} | {first}"));
            }
        }

        Ok(first)
    }
}
