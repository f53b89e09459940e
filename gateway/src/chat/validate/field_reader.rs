//! Reads and validates a JSON object field by field.
//!
//! Each getter consumes its field and returns `None` if the field is absent or `null`. Leftover
//! fields are ignored and counted.

use serde_json::{Map, Value};

use super::field_policy;
use super::json_parser::{JsonNode, ParsedBody, ValueBudget};
use crate::chat::validate::{MAX_NAME_BYTES, ValidationError, invalid_value};

/// The fields of one object that have not been read yet.
#[derive(Debug)]
pub struct FieldReader {
    /// Path of the object with a trailing dot; empty at the top level.
    path: String,
    map: Map<String, Value>,
    /// The top-level `prompt` array, kept outside `map` in a form that stores token IDs compactly.
    prompt: Option<JsonNode>,
    /// The booleans and numbers that a getter has accepted, as the client wrote them.
    scalars: Map<String, Value>,
}

type FieldResult<T> = Result<Option<T>, ValidationError>;

impl FieldReader {
    /// Wraps `value`, which must be an object. `param` is its path in error messages.
    pub fn new(param: &str, value: Value) -> Result<Self, ValidationError> {
        let Value::Object(map) = value else {
            return Err(type_error(param, "an object", &value));
        };
        let separator = if param.is_empty() { "" } else { "." };
        Ok(Self {
            path: format!("{param}{separator}"),
            map,
            prompt: None,
            scalars: Map::new(),
        })
    }

    /// Parses a request body. Syntax errors report the position and the enclosing field.
    pub fn parse(body: &[u8], budget: &ValueBudget) -> Result<Self, ValidationError> {
        let text = std::str::from_utf8(body).map_err(|error| {
            let position = error.valid_up_to();
            ValidationError::Json {
                reason: format!("invalid UTF-8 at byte {position}"),
                param: enclosing_field(&body[..position]),
            }
        })?;

        match budget.parse_body(text) {
            Ok(ParsedBody { root, prompt }) if root.is_object() => Ok(Self {
                prompt,
                ..Self::new("", root)?
            }),
            Ok(ParsedBody { root, .. }) => Err(ValidationError::Json {
                reason: format!("expected an object, not {}", type_name(&root)),
                param: None,
            }),
            Err(error) => {
                let position = byte_offset(body, error.line(), error.column());
                let param = enclosing_field(&body[..position]);
                budget.check(param.as_deref())?;
                Err(ValidationError::Json {
                    reason: error.to_string(),
                    param,
                })
            }
        }
    }

    /// Returns the path of this object.
    pub fn path(&self) -> &str {
        self.path.trim_end_matches('.')
    }

    /// Returns a field without consuming it; null if it is absent.
    pub fn peek(&self, field: &str) -> &Value {
        self.map.get(field).unwrap_or(&Value::Null)
    }

    /// Returns the fields that have not been read.
    pub fn into_unread(self) -> Map<String, Value> {
        self.map
    }

    /// Returns the dotted path of `field`.
    pub fn field_path(&self, field: &str) -> String {
        format!("{}{field}", self.path)
    }

    /// Takes a mandatory field with the getter `take`.
    pub fn required<T>(
        &mut self,
        field: &str,
        take: fn(&mut Self, &str) -> FieldResult<T>,
    ) -> Result<T, ValidationError> {
        take(self, field)?.ok_or_else(|| ValidationError::Missing(self.field_path(field)))
    }

    /// Builds the error for a `field` of this object that violates `rule`.
    pub fn invalid(&self, field: &str, rule: impl Into<String>) -> ValidationError {
        invalid_value(self.field_path(field), rule)
    }

    /// Whether `field` is present and null.
    pub fn is_null(&self, field: &str) -> bool {
        self.map.get(field).is_some_and(Value::is_null)
    }

    /// Takes a field of any type.
    pub fn take(&mut self, field: &str) -> Option<Value> {
        self.map
            .shift_remove(field)
            .filter(|value| !value.is_null())
    }

    /// Moves `field` of the nested object `source` to this object's field `name`, which means the same.
    pub fn adopt(
        &mut self,
        name: &str,
        source: &mut Self,
        field: &str,
    ) -> Result<(), ValidationError> {
        let Some(value) = source.take(field) else {
            return Ok(());
        };
        if self.take(name).is_some_and(|own| own != value) {
            return Err(source.invalid(field, format!("differs from `{name}`; send only one")));
        }
        self.map.insert(name.to_owned(), value);
        Ok(())
    }

    /// Takes the top-level `prompt` field.
    pub fn prompt(&mut self) -> Option<JsonNode> {
        self.prompt_at("prompt")
    }

    /// Takes the field that was passed to [`ValueBudget::with_prompt_field`].
    pub fn prompt_at(&mut self, field: &str) -> Option<JsonNode> {
        match self.take(field)? {
            Value::Array(_) => self.prompt.take(),
            other => Some(JsonNode::Value(other)),
        }
    }

    /// Takes a string.
    pub fn string(&mut self, field: &str) -> FieldResult<String> {
        match self.take(field) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(type_error(&self.field_path(field), "a string", &other)),
        }
    }

    /// Takes a string of 1 to [`MAX_NAME_BYTES`] bytes.
    pub fn bounded_string(&mut self, field: &str) -> FieldResult<String> {
        match self.string(field)? {
            Some(text) if !(1..=MAX_NAME_BYTES).contains(&text.len()) => {
                Err(self.invalid(field, format!("must have 1 to {MAX_NAME_BYTES} bytes")))
            }
            text => Ok(text),
        }
    }

    /// Takes a boolean.
    pub fn boolean(&mut self, field: &str) -> FieldResult<bool> {
        match self.take(field) {
            None => Ok(None),
            Some(Value::Bool(flag)) => Ok(self.accept(field, flag.into(), flag)),
            Some(other) => Err(type_error(&self.field_path(field), "true or false", &other)),
        }
    }

    /// Takes an integer in `min..=max`.
    pub fn integer(&mut self, field: &str, min: i64, max: i64) -> FieldResult<i64> {
        let Some(value) = self.take(field) else {
            return Ok(None);
        };
        let integer = parse_integer(&self.field_path(field), &value, min, max)?;
        Ok(self.accept(field, value, integer))
    }

    /// Takes a number in `min..=max`.
    pub fn number(&mut self, field: &str, min: f64, max: f64) -> FieldResult<f32> {
        let Some(value) = self.take(field) else {
            return Ok(None);
        };
        let number = parse_number(&self.field_path(field), &value, min, max)?;
        Ok(self.accept(field, value, number))
    }

    /// Takes a number in `(0, max]`.
    pub fn positive(&mut self, field: &str, max: f64) -> FieldResult<f32> {
        let Some(value) = self.take(field) else {
            return Ok(None);
        };
        let param = self.field_path(field);
        let number = value
            .as_f64()
            .ok_or_else(|| type_error(&param, "a number", &value))?;
        // Reject values that underflow to 0 as `f32`.
        if number <= max && number as f32 > 0.0 {
            return Ok(self.accept(field, value, number as f32));
        }
        let rule = format!("must be above 0 and at most {max}, not {number}");
        Err(invalid_value(param, rule))
    }

    fn accept<T>(&mut self, field: &str, written: Value, parsed: T) -> Option<T> {
        self.scalars.insert(field.to_owned(), written);
        Some(parsed)
    }

    /// Returns the booleans and numbers that have passed validation so far.
    pub fn take_scalars(&mut self) -> Map<String, Value> {
        std::mem::take(&mut self.scalars)
    }

    /// Takes an array.
    pub fn list(&mut self, field: &str) -> FieldResult<Vec<Value>> {
        match self.take(field) {
            None => Ok(None),
            Some(Value::Array(items)) => Ok(Some(items)),
            Some(other) => Err(type_error(&self.field_path(field), "a list", &other)),
        }
    }

    /// Takes a nested object.
    pub fn object(&mut self, field: &str) -> FieldResult<FieldReader> {
        let Some(value) = self.take(field) else {
            return Ok(None);
        };
        FieldReader::new(&self.field_path(field), value).map(Some)
    }

    /// Returns the unread fields that are not null.
    pub fn unread(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.map.iter().filter(|(_, value)| !value.is_null())
    }

    /// Ignores and counts the unread fields, but rejects those in `unsupported`, which maps names
    /// to hints.
    pub fn finish(self, unsupported: &[(&str, &'static str)]) -> Result<(), ValidationError> {
        for (field, _) in self.unread() {
            if let Some((_, hint)) = unsupported.iter().find(|(name, _)| name == field) {
                let param = self.field_path(field);
                return Err(ValidationError::Unsupported { param, hint });
            }
            field_policy::count_ignored(field);
        }
        Ok(())
    }

    /// Applies the [`field_policy`] to the unread top-level fields of a request.
    pub fn finish_request(self) -> Result<(), ValidationError> {
        self.unread()
            .try_for_each(|(field, value)| field_policy::check_ignorable(field, value))?;
        self.finish(&[])
    }
}

/// Describes the type of `value` for error messages.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(number) if number.is_f64() => "a decimal number",
        Value::Number(_) => "an integer",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

/// Builds a type mismatch error.
pub fn type_error(param: &str, expected: &'static str, found: &Value) -> ValidationError {
    ValidationError::Type {
        param: param.to_owned(),
        expected,
        found: type_name(found),
    }
}

/// Parses an integer in `min..=max`.
pub fn parse_integer(
    param: &str,
    value: &Value,
    min: i64,
    max: i64,
) -> Result<i64, ValidationError> {
    // JSON integers beyond 64 bits are parsed as floats.
    let is_huge = |number: f64| number.abs() >= i64::MAX as f64;
    match value.as_i64() {
        None if value.as_f64().is_some_and(is_huge) => {
            Err(invalid_value(param, "is out of range: expected i64"))
        }
        None => Err(type_error(param, "an integer", value)),
        Some(integer) if (min..=max).contains(&integer) => Ok(integer),
        _ => Err(invalid_value(
            param,
            format!("must be between {min} and {max}, not {value}"),
        )),
    }
}

/// Parses a number in `min..=max`.
pub fn parse_number(
    param: &str,
    value: &Value,
    min: f64,
    max: f64,
) -> Result<f32, ValidationError> {
    let Some(number) = value.as_f64() else {
        return Err(type_error(param, "a number", value));
    };
    if (min..=max).contains(&number) {
        return Ok(number as f32);
    }
    let rule = format!("must be between {min} and {max}, not {number}");
    Err(invalid_value(param, rule))
}

/// Converts the position of a parse error to a byte offset.
fn byte_offset(body: &[u8], line: usize, column: usize) -> usize {
    let lines = body.split_inclusive(|byte| *byte == b'\n');
    let start: usize = lines.take(line.saturating_sub(1)).map(<[u8]>::len).sum();
    (start + column).min(body.len())
}

/// Returns the top-level field in which the truncated JSON object `body` ends.
fn enclosing_field(body: &[u8]) -> Option<String> {
    let mut depth = 0usize;
    let mut in_string = false;
    let mut escaped = false;
    let mut string_start = 0;
    let mut key = None;
    let mut expects_key = false;

    for (position, byte) in body.iter().enumerate() {
        match (in_string, byte) {
            (true, _) if escaped => escaped = false,
            (true, b'\\') => escaped = true,
            (true, b'"') => {
                in_string = false;
                if depth == 1 && expects_key {
                    key = std::str::from_utf8(&body[string_start..position]).ok();
                    expects_key = false;
                }
            }
            (true, _) => {}
            (false, b'"') => {
                in_string = true;
                string_start = position + 1;
            }
            (false, b'{' | b'[') => {
                depth += 1;
                expects_key |= depth == 1;
            }
            (false, b'}' | b']') => {
                depth = depth.saturating_sub(1);
                if depth == 0 {
                    key = None;
                }
            }
            (false, b',') if depth == 1 => {
                expects_key = true;
                key = None;
            }
            _ => {}
        }
    }

    key.map(|name| name.chars().take(100).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fields(value: Value) -> FieldReader {
        FieldReader::new("", value).expect("an object")
    }

    #[test]
    fn null_is_absent_and_only_unsupported_fields_are_rejected() {
        let mut reader = fields(json!({"a": null, "b": 1, "c": 3, "old": 2}));
        assert_eq!(reader.string("a"), Ok(None));
        assert_eq!(reader.integer("b", 0, 1), Ok(Some(1)));
        let error = reader
            .finish(&[("old", "")])
            .expect_err("one field is left");
        assert_eq!(
            (error.code(), error.param()),
            ("unsupported_parameter", Some("old"))
        );
    }

    #[test]
    fn numbers_are_checked_for_type_and_range() {
        let mut reader = fields(
            json!({"a": 1.5, "b": "1", "c": 9, "d": 1e20, "e": 18446744073709551615u64, "f": 1}),
        );
        assert_eq!(
            reader.integer("a", 0, 9).expect_err("decimal").code(),
            "invalid_type"
        );
        assert_eq!(
            reader
                .number("b", 0.0, 9.0)
                .expect_err("string")
                .to_string(),
            "`b` must be a number, not a string"
        );
        assert_eq!(
            reader.integer("c", 0, 8).expect_err("large").to_string(),
            "`c` must be between 0 and 8, not 9"
        );
        assert_eq!(
            reader.integer("d", 0, 8).expect_err("huge").code(),
            "invalid_value"
        );
        assert_eq!(
            reader.integer("e", 0, 8).expect_err("huge").code(),
            "invalid_value"
        );
        assert_eq!(reader.number("f", 0.0, 1.0), Ok(Some(1.0)));

        let mut reader = fields(json!({"a": 0, "b": 1e-60, "c": 1, "d": "x"}));
        let error = reader.positive("a", 1.0).expect_err("zero").to_string();
        assert_eq!(error, "`a` must be above 0 and at most 1, not 0");
        assert_eq!(
            reader
                .positive("b", 1.0)
                .expect_err("underflows f32")
                .code(),
            "invalid_value"
        );
        assert_eq!(reader.positive("c", 1.0), Ok(Some(1.0)));
        assert_eq!(
            reader.positive("d", 1.0).expect_err("string").code(),
            "invalid_type"
        );
    }

    #[test]
    fn syntax_errors_name_the_enclosing_field() {
        let deep = format!(
            r#"{{"model": "m", "messages": {}1{}}}"#,
            "[".repeat(200),
            "]".repeat(200)
        );
        let cases: [(&[u8], Option<&str>); 8] = [
            (deep.as_bytes(), Some("messages")),
            (b"{\"model\": \"\xFF\"}", Some("model")),
            (br#"{"a": {"x": 1}, "b": nope}"#, Some("b")),
            (br#"{"a": "\ud800"}"#, Some("a")),
            (br#"{"a": 1}{"b": 2}"#, None),
            (b"[1]", None),
            (b"", None),
            (b"{", None),
        ];

        for (body, param) in cases {
            let error = FieldReader::parse(body, &ValueBudget::new(100)).expect_err("rejected");
            assert_eq!(
                (error.code(), error.param()),
                ("invalid_json", param),
                "{error}"
            );
        }
    }
}
