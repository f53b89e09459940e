//! Reads an engine's `--config` file as the engine does.
//!
//! vLLM and SGLang load the file with PyYAML, and pass its entries to their argument parsers. PyYAML
//! implements YAML 1.1, in which `no` is a boolean, `010` is 8 and `1e-5` is a string. Rust's YAML
//! libraries follow 1.2, so only the syntax is left to one, and the scalars are resolved here.

use std::collections::HashMap;
use std::sync::LazyLock;

use granit_parser::{Event, Parser, ScalarStyle, ScanError, Span, Tag};
use regex::Regex;
use serde_json::{Map, Number, Value};

/// The types of PyYAML's resolver that a pattern selects. A date is left out, because Python prints
/// it as it was written.
static IMPLICIT_TYPES: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"(?x) ^(?:
        (?<int> [-+]? (?: 0b[01_]+ | 0x[0-9a-fA-F_]+ | 0[0-7_]* | [1-9][0-9_]* (?::[0-5]?[0-9])* ) )
      | (?<float> (?: [-+]?[0-9][0-9_]*\.[0-9_]* | \.[0-9][0-9_]* ) (?:[eE][-+][0-9]+)?
          | [-+]?[0-9][0-9_]* (?::[0-5]?[0-9])+ \.[0-9_]*
          | [-+]?\.(?:inf|Inf|INF) | \.(?:nan|NaN|NAN) )
      | (?<time> [0-9]{4}-[0-9]{1,2}-[0-9]{1,2} (?:[Tt]|[\x20\t]+) [0-9]{1,2}:[0-9]{2}:[0-9]{2}
          (?:\.[0-9]*)? (?: [\x20\t]* (?: Z | [-+][0-9]{1,2} (?::[0-9]{2})? ) )? )
    )$";
    Regex::new(pattern).expect("the pattern is valid")
});

/// A `--config` file that the engine would reject, or that the node might read differently. Holds
/// no text from the file, which may contain keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct YamlError {
    line: usize,
    reason: String,
}

impl YamlError {
    fn at(span: Span, reason: &str) -> Self {
        Self {
            line: span.start.line(),
            reason: reason.to_owned(),
        }
    }
}

/// The entries of a `--config` file. Not `Debug`, because they may include API keys.
#[derive(Default)]
pub(crate) struct ConfigFile(Map<String, Value>);

impl ConfigFile {
    pub(crate) fn parse(text: &str) -> Result<Self, YamlError> {
        let options = granit_parser::options! {
            block_scalar_eof_without_line_feed: true,
            emit_comments: false,
        };
        let events: Result<Vec<(Event<'_>, Span)>, ScanError> =
            Parser::new_from_str_with_options(text, options).collect();
        let mut events = events.map_err(|error| YamlError {
            line: error.marker().line(),
            reason: error.info(),
        })?;
        events.retain(|(event, _)| {
            event.is_node() || matches!(event, Event::SequenceEnd { .. } | Event::MappingEnd { .. })
        });

        let mut loader = Loader {
            events: events.into_iter(),
            anchors: HashMap::new(),
        };
        let root = loader.next_node()?;
        if let Some((_, span)) = loader.events.next() {
            return Err(YamlError::at(
                span,
                "a second document begins; remove its `---`",
            ));
        }

        match root {
            None | Some((Value::Null, _)) => Ok(Self::default()),
            Some((Value::Object(entries), _)) => Ok(Self(entries)),
            Some((_, span)) => Err(YamlError::at(span, "expected one `flag: value` per line")),
        }
    }

    /// Returns the flags, without dashes, and the values that vLLM's `load_config_file` derives.
    pub(crate) fn flags(&self) -> impl Iterator<Item = (String, Vec<String>)> {
        self.0.iter().filter_map(|(key, value)| match value {
            Value::Bool(true) => Some((key.clone(), Vec::new())),
            // vLLM looks for the negated flag before it replaces underscores.
            Value::Bool(false) if key.contains('_') || key.starts_with("no-") => None,
            Value::Bool(false) => Some((format!("no-{key}"), Vec::new())),
            Value::Array(items) if items.is_empty() => None,
            Value::Array(items) => Some((key.clone(), items.iter().map(to_argument).collect())),
            value => Some((key.clone(), vec![to_argument(value)])),
        })
    }

    /// Returns a file that yields the same flags, except that `key` is set to `value`.
    pub(crate) fn to_text_with(&self, key: &str, value: &str) -> String {
        // PyYAML reads JSON's strings as they are meant, but not all of its numbers.
        let spell_out = |value: &Value| match value {
            Value::Bool(_) => value.clone(),
            Value::Array(items) => items.iter().map(to_argument).collect(),
            _ => to_argument(value).into(),
        };
        let entries = self.0.iter();
        let mut entries =
            Map::from_iter(entries.map(|(key, value)| (key.clone(), spell_out(value))));
        entries.insert(key.to_owned(), value.into());

        // YAML forbids some characters that JSON allows, and takes others for line breaks.
        let mut text = String::new();
        for c in Value::Object(entries).to_string().chars() {
            match c {
                ' '..='~' => text.push(c),
                _ => text += &format!("\\U{:08x}", u32::from(c)),
            }
        }
        text
    }
}

/// Builds values from the events of nodes and of the ends of collections.
struct Loader<'a> {
    events: std::vec::IntoIter<(Event<'a>, Span)>,
    anchors: HashMap<usize, Value>,
}

impl Loader<'_> {
    /// Returns `None` at the end of a collection or of the file.
    fn next_node(&mut self) -> Result<Option<(Value, Span)>, YamlError> {
        let Some((event, span)) = self.events.next() else {
            return Ok(None);
        };

        let value = match &event {
            Event::Scalar {
                value, style, tag, ..
            } => resolve_scalar(value, *style, tag.as_deref()).ok_or_else(|| {
                YamlError::at(
                    span,
                    "unsupported tag, time or number; write the value in quotes",
                )
            })?,
            Event::Alias { anchor_id, .. } => {
                self.anchors.get(anchor_id).cloned().ok_or_else(|| {
                    YamlError::at(span, "an alias is part of the value that it names")
                })?
            }
            Event::SequenceStart { .. } => self.load_sequence()?,
            Event::MappingStart { .. } => self.load_mapping()?,
            _ => return Ok(None),
        };
        if let Some(anchor) = event.anchor_id() {
            self.anchors.insert(anchor, value.clone());
        }
        Ok(Some((value, span)))
    }

    fn load_sequence(&mut self) -> Result<Value, YamlError> {
        let mut items = Vec::new();
        while let Some((item, _)) = self.next_node()? {
            items.push(item);
        }
        Ok(items.into())
    }

    /// A repeated key keeps its last value. Own keys override those of `<<`, among whose mappings
    /// the first wins.
    fn load_mapping(&mut self) -> Result<Value, YamlError> {
        let mut merged = Map::new();
        let mut own = Map::new();
        while let Some((key, span)) = self.next_node()? {
            let value = self.next_node()?.map_or(Value::Null, |(value, _)| value);
            match key {
                Value::String(key) if key == "<<" => {
                    let sources = match value {
                        Value::Array(sources) => sources,
                        source => vec![source],
                    };
                    for source in sources.into_iter().rev() {
                        let Value::Object(entries) = source else {
                            return Err(YamlError::at(span, "`<<` takes only mappings"));
                        };
                        merged.extend(entries);
                    }
                }
                Value::String(key) => drop(own.insert(key, value)),
                Value::Array(_) | Value::Object(_) => {
                    let reason =
                        "a key is a list or a mapping; quote a value that starts with `{{`";
                    return Err(YamlError::at(span, reason));
                }
                key => drop(own.insert(key.to_string(), value)),
            }
        }
        merged.extend(own);
        Ok(merged.into())
    }
}

/// Numbers that JSON cannot hold become the strings that Python prints for them.
fn resolve_scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Option<Value> {
    if let Some(tag) = tag {
        return match tag.core_suffix()? {
            "str" => Some(text.into()),
            "int" => parse_int(text),
            "float" => parse_float(text),
            _ => None,
        };
    }
    if !matches!(style, ScalarStyle::Plain { .. }) {
        return Some(text.into());
    }

    match text {
        "" | "~" | "null" | "Null" | "NULL" => Some(Value::Null),
        "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Some(true.into()),
        "false" | "False" | "FALSE" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            Some(false.into())
        }
        _ => match IMPLICIT_TYPES.captures(text) {
            None => Some(text.into()),
            Some(found) if found.name("int").is_some() => parse_int(text),
            Some(found) if found.name("float").is_some() => parse_float(text),
            Some(_) => None,
        },
    }
}

fn parse_int(text: &str) -> Option<Value> {
    let digits = text.trim_start_matches(['-', '+']).replace('_', "");
    let magnitude = match digits.as_bytes() {
        [b'0', b'b', ..] => i128::from_str_radix(&digits[2..], 2).ok()?,
        [b'0', b'x', ..] => i128::from_str_radix(&digits[2..], 16).ok()?,
        [b'0', ..] => i128::from_str_radix(&digits, 8).ok()?,
        _ => digits.split(':').try_fold(0_i128, |sum, place| {
            sum.checked_mul(60)?.checked_add(place.parse().ok()?)
        })?,
    };

    let number = if text.starts_with('-') {
        -magnitude
    } else {
        magnitude
    };
    Some(Number::from_i128(number).map_or_else(|| number.to_string().into(), Value::Number))
}

fn parse_float(text: &str) -> Option<Value> {
    let digits = text.trim_start_matches(['-', '+']).replace('_', "");
    let magnitude = match &*digits.to_lowercase() {
        ".inf" => f64::INFINITY,
        ".nan" => f64::NAN,
        digits => {
            let mut places = digits.rsplit(':').zip(0..);
            places.try_fold(0.0, |sum, (place, power)| {
                Some(sum + place.parse::<f64>().ok()? * 60_f64.powi(power))
            })?
        }
    };

    let number = if text.starts_with('-') {
        -magnitude
    } else {
        magnitude
    };
    let spelled = || number.to_string().to_lowercase().into();
    Some(Number::from_f64(number).map_or_else(spelled, Value::Number))
}

/// Formats a scalar as Python's `str` does, and a collection as JSON.
fn to_argument(value: &Value) -> String {
    match value {
        Value::Null => "None".to_owned(),
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(number) if number.is_f64() => {
            // Both languages turn to exponents at the same sizes, but Python pads them.
            let text = format!("{:?}", number.as_f64().unwrap_or_default());
            match text
                .split_once('e')
                .map(|(digits, power)| (digits, power.parse::<i32>()))
            {
                Some((digits, Ok(power))) => format!("{digits}e{power:+03}"),
                _ => text,
            }
        }
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(text: &str) -> Vec<String> {
        let file = ConfigFile::parse(text).unwrap();
        let words =
            |(name, values): (String, Vec<String>)| [vec![format!("--{name}")], values].concat();
        file.flags().flat_map(words).collect()
    }

    #[test]
    fn layout_does_not_change_the_flags() {
        for text in [
            "api-key: k\nsampling:\n  top_p: 0.5\n",
            "  api-key: k # ours\r\n  sampling: {top_p: .5}\r\n",
            "%YAML 1.1\n--- {\"api-key\": \"k\",\n\"sampling\": {\"top_p\": 0.5}}\n...\n",
            "api-key: old\nsampling: |-\n  {\"top_p\":0.5}\napi-key: ['k']",
            "<<: [{api-key: k}, {api-key: other}]\nsampling: \"{\\\"top_p\\\":0.5}\"",
            "api-key: k\nsampling: {<<: &base {top_p: 1}, top_p: 0.5}",
        ] {
            let expected = ["--api-key", "k", "--sampling", r#"{"top_p":0.5}"#];
            assert_eq!(arguments(text), expected, "{text}");
        }
    }

    #[test]
    fn scalars_mean_what_they_do_in_pyyaml() {
        for (scalar, expected) in [
            ("010", "8"),
            ("08", "08"),
            ("0o10", "0o10"),
            ("-0x1_F", "-31"),
            ("32_768", "32768"),
            ("1:30", "90"),
            (
                "123456789012345678901234567890",
                "123456789012345678901234567890",
            ),
            ("1e-5", "1e-5"),
            ("1.0e-5", "1e-05"),
            ("!!float 1e3", "1000.0"),
            ("1.10", "1.1"),
            ("-.inf", "-inf"),
            ("'no'", "no"),
            ("y", "y"),
            ("", "None"),
            ("2026-01-31", "2026-01-31"),
            ("'a # b'", "a # b"),
            ("\"a\\nb\"", "a\nb"),
            ("|\n  a\n  b", "a\nb"),
        ] {
            assert_eq!(arguments(&format!("k: {scalar}")), ["--k", expected]);
        }
    }

    #[test]
    fn switches_and_empty_lists_follow_vllm() {
        let text = "a: yes\nb: Off\nc_d: false\nno-e: false\nf: []";
        assert_eq!(arguments(text), ["--a", "--no-b"]);
        assert!(arguments("# nothing yet\n").is_empty());
    }

    #[test]
    fn errors_name_the_line_without_quoting_it() {
        for (second_line, cause) in [
            ("b: [secret}", "bracket"),
            ("b: !env secret", "in quotes"),
            ("b: {{ secret }}", "quote a value"),
            ("b: &b [*b]", "alias"),
            ("<<: secret", "only mappings"),
            ("--- secret", "second document"),
        ] {
            let error = ConfigFile::parse(&format!("a: 1\n{second_line}")).err();
            let error = error.expect(second_line).to_string();
            assert!(
                error.starts_with("line 2: ") && error.contains(cause),
                "{error}"
            );
            assert!(!error.contains("secret"), "{error}");
        }
        assert!(ConfigFile::parse("port=8001").is_err());
    }
}
