//! Reads the constraints that both servers accept.

use serde_json::Value;
use starling_protocol::structured_output::schema::{Enforcement, JsonSchema};
use starling_protocol::structured_output::{Format, StructuredOutput, ValueSyntax};

use super::text;

/// `schema` is a JSON Schema or its text, and `tag` the text of an XGrammar structural tag. Each is
/// null if the request has none.
pub(super) fn parse(schema: &Value, tag: &Value) -> Option<StructuredOutput> {
    match (schema, tag.as_str()) {
        (Value::Null, None) => None,
        (Value::Null, Some(tag)) => {
            let tag: Value = serde_json::from_str(tag).unwrap();
            Some(parse_format(&tag["format"]).into())
        }
        (Value::String(schema), _) => Some(StructuredOutput::Schema(schema.clone())),
        (schema, _) => Some(StructuredOutput::Schema(schema.to_string())),
    }
}

fn parse_format(node: &Value) -> Format {
    let elements = || node["elements"].as_array().unwrap().iter();
    let content = || Box::new(parse_format(&node["content"]));

    match node["type"].as_str().unwrap() {
        "const_string" => Format::Literal(text(&node["value"])),
        "regex" => Format::Regex(text(&node["pattern"])),
        "json_schema" => {
            let schema = JsonSchema::new(&node["json_schema"], Enforcement::Strict);
            Format::Value(schema, ValueSyntax::Json)
        }
        "sequence" => Format::Sequence(elements().map(parse_format).collect()),
        "or" => Format::OneOf(elements().map(parse_format).collect()),
        "optional" => Format::Optional(content()),
        "star" => Format::Repeated(content()),
        _ => panic!("the fake cannot follow the structural tag {node}"),
    }
}
