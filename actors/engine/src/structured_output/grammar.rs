//! A guide in the library's words. Pure.
//!
//! Called by `compile`.

use std::fmt::Write;

use llguidance::api::TopLevelGrammar;
use serde_json::Value;
use serde_json::json;

use starling_protocol::structured_output::Guide;
use starling_protocol::structured_output::GuideError;

/// White space between the parts of JSON: a space, or a new line and its indentation. Models that may write any white space
/// sometimes write nothing else.
const SPACE: &str = r"\x20|\r?\n[\x20\t]{0,20}";

/// The library reads options for a schema under this key.
const OPTIONS: &str = "x-guidance";

pub(super) fn of(guide: &Guide) -> Result<TopLevelGrammar, GuideError> {
    Ok(match guide {
        Guide::Schema(text) => {
            let schema =
                serde_json::from_str(text).map_err(|error| GuideError::Wrong(format!("it is no JSON: {error}")))?;
            schema_of(schema)?
        }
        Guide::Object => schema_of(json!({"type": "object"}))?,
        Guide::Regex(expression) => TopLevelGrammar::from_regex(expression),
        Guide::Choice(texts) => {
            let texts: Vec<String> = texts.iter().map(|text| literal(text)).collect();
            TopLevelGrammar::from_regex(&format!("(?:{})", texts.join("|")))
        }
        Guide::Grammar(text) => TopLevelGrammar::from_lark(text.clone()),
    })
}

fn schema_of(mut schema: Value) -> Result<TopLevelGrammar, GuideError> {
    match &mut schema {
        Value::Object(fields) => {
            fields.entry(OPTIONS).or_insert_with(|| json!({"whitespace_pattern": SPACE}));
        }
        // Anything, or nothing.
        Value::Bool(true) => schema = json!({OPTIONS: {"whitespace_pattern": SPACE}}),
        Value::Bool(false) => return Err(GuideError::Wrong("the schema `false` allows nothing".to_owned())),
        _ => return Err(GuideError::Wrong("a schema is an object".to_owned())),
    }
    Ok(TopLevelGrammar::from_json_schema(schema))
}

/// An expression that matches this text alone.
fn literal(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut written, letter| {
        if letter.is_alphanumeric() {
            written.push(letter);
        } else {
            // Writing to a string cannot fail.
            write!(written, "\\x{{{:X}}}", u32::from(letter)).ok();
        }
        written
    })
}
