//! Configures MiniJinja to behave like the Jinja2 environment of `transformers`.

use std::borrow::Cow;

use itertools::Itertools;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Rest, StringInput, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, State, Value, filters};

use super::python_methods::{self, argument, strip_set};
use super::{MAX_OUTPUT_BYTES, sandbox};
use crate::chat::render::chat_template::python_compat::{
    JsonStyle, json_dumps, python_str, strftime,
};

/// Widest indentation that `tojson` writes. MiniJinja's instruction budget cannot bound this,
/// because it is charged only after a filter has allocated its result.
const MAX_INDENT: usize = 16;

/// Creates an environment without templates.
pub(super) fn environment() -> Result<Environment<'static>, Error> {
    let mut environment = Environment::new();
    // Debug mode copies the conversation into every error.
    environment.set_debug(false);

    let syntax = SyntaxConfig::builder()
        .trim_blocks(true)
        .lstrip_blocks(true)
        .build()?;
    environment.set_syntax(syntax);
    environment.set_unknown_method_callback(python_methods::call);
    environment.set_formatter(|out, _state, value| Ok(out.write_str(&to_str(value))?));

    environment.add_test("iterable", is_collection);
    environment.add_test("sequence", is_collection);

    environment.add_filter("d", default);
    environment.add_filter("default", default);
    environment.add_filter("e", escape);
    environment.add_filter("escape", escape);
    environment.add_filter("float", float);
    environment.add_filter("format", format);
    environment.add_filter("int", int);
    environment.add_filter("join", join);
    environment.add_filter("safe", string);
    environment.add_filter("string", string);
    environment.add_filter("tojson", tojson);
    environment.add_filter("trim", trim);
    environment.add_filter("wordcount", wordcount);

    environment.add_function("raise_exception", raise_exception);
    environment.add_function("strftime_now", strftime_now);

    sandbox::install(&mut environment);
    Ok(environment)
}

/// Normalizes line endings as Jinja2's lexer does, and turns the training-only `{% generation %}`
/// blocks into `{% with %}` blocks, which likewise only open a scope.
pub(super) fn translate(source: &str) -> String {
    let source = source.replace("\r\n", "\n").replace('\r', "\n");
    let mut pieces = source.split("{%").map(|piece| {
        let tag = piece.split_once("%}").map_or("", |(tag, _)| tag);
        match tag.trim_matches(['-', '+']).trim() {
            "generation" | "endgeneration" => piece.replacen("generation", "with", 1),
            _ => piece.to_owned(),
        }
    });
    pieces.join("{%")
}

fn to_str(value: &Value) -> Cow<'_, str> {
    value
        .as_str()
        .map_or_else(|| python_str(value).into(), Cow::from)
}

/// In Python, strings and dicts are sequences, and `None` is not iterable.
fn is_collection(value: &Value) -> bool {
    use ValueKind::{Iterable, Map, Seq, String, Undefined};
    matches!(value.kind(), Iterable | Map | Seq | String | Undefined)
}

fn default(value: Value, args: Rest<ValueOrKwargs>) -> Value {
    let args = args.into_values();
    let replaces_false = argument(&args, 1, "boolean").is_true();
    if !value.is_undefined() && (value.is_true() || !replaces_false) {
        return value;
    }
    if args.is_empty() {
        "".into()
    } else {
        argument(&args, 0, "default_value")
    }
}

fn escape(value: &Value) -> String {
    to_str(value)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&#34;")
        .replace('\'', "&#39;")
}

/// Converts a value that is not a number to 0.0 instead of failing.
fn float(state: &State, value: Value, default: Option<Value>, kwargs: Kwargs) -> Value {
    filters::float(state, &trim_number(value), default, kwargs).unwrap_or_else(|_| 0.0.into())
}

/// Converts a value that is not a number to 0 instead of failing.
fn int(
    state: &State,
    value: Value,
    default: Option<Value>,
    base: Option<u32>,
    kwargs: Kwargs,
) -> Value {
    filters::int(state, &trim_number(value), default, base, kwargs).unwrap_or_else(|_| 0.into())
}

fn trim_number(value: Value) -> Value {
    value
        .as_str()
        .map(|text| text.trim().into())
        .unwrap_or(value)
}

fn format(state: &mut State, text: &Value, args: Rest<ValueOrKwargs>) -> Result<Value, Error> {
    // Every field can repeat an argument.
    for _ in text.as_str().unwrap_or("").matches('%') {
        args.iter()
            .try_for_each(|arg| sandbox::charge_value(state, arg))?;
    }
    filters::format(state, text, args)
}

fn join(
    state: &mut State,
    mut items: Value,
    separator: Option<StringInput<'_>>,
    attribute: Option<&str>,
    kwargs: Kwargs,
) -> Result<Value, Error> {
    if items.kind() == ValueKind::Seq && attribute.is_none() && !kwargs.has("attribute") {
        // Lazy, so that the built-in filter charges fuel for each item.
        items = Value::make_object_iterable(items, |items| {
            Box::new(items.try_iter().into_iter().flatten().map(string))
        });
    }
    filters::join(state, &items, separator, attribute, kwargs)
}

fn string(value: Value) -> Value {
    match value.kind() {
        ValueKind::String => value,
        _ => python_str(&value).into(),
    }
}

fn tojson(value: Value, args: Rest<ValueOrKwargs>) -> Result<String, Error> {
    let args = args.into_values();
    let separators = argument(&args, 2, "separators")
        .try_iter()
        .into_iter()
        .flatten();
    let style = JsonStyle {
        ensure_ascii: argument(&args, 0, "ensure_ascii").is_true(),
        indent: argument(&args, 1, "indent")
            .as_usize()
            .map(|indent| indent.min(MAX_INDENT)),
        separators: separators
            .map(|separator| separator.to_string())
            .next_tuple(),
        sort_keys: argument(&args, 3, "sort_keys").is_true(),
        max_bytes: Some(MAX_OUTPUT_BYTES),
    };

    let text = json_dumps(&value, &style);
    if text.len() > MAX_OUTPUT_BYTES {
        return Err(ErrorKind::WriteFailure.into());
    }
    Ok(text)
}

fn trim(value: &Value, chars: Option<&str>) -> Value {
    to_str(value).trim_matches(strip_set(chars)).into()
}

fn wordcount(text: &str) -> usize {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty()).count()
}

fn raise_exception(message: String) -> Result<Value, Error> {
    Err(Error::new(ErrorKind::InvalidOperation, message))
}

fn strftime_now(state: &State, format: String) -> String {
    let now = state
        .lookup("unix_s_now")
        .and_then(|value| i64::try_from(value).ok());
    strftime(now.unwrap_or(0), &format)
}
