//! The methods of Python's `str`, `list` and `dict` that `minijinja_contrib` lacks or implements
//! differently.

use std::collections::BTreeSet;

use itertools::Itertools;
use minijinja::value::{Tuple, ValueKind};
use minijinja::{Error, ErrorKind, State, Value};
use minijinja_contrib::pycompat;

use super::sandbox::{charge_bytes, charge_value};

/// Calls `value.method(*args)`.
pub(super) fn call(
    state: &mut State,
    value: &Value,
    method: &str,
    args: &[Value],
) -> Result<Value, Error> {
    if let Some(text) = value.as_str() {
        charge_result(state, text, method, args)?;
        if let Some(result) = call_str(text, method, args) {
            return Ok(result);
        }
    }

    match (value.kind(), method, args) {
        (ValueKind::String, "index" | "rindex", _) => {
            let position = call(state, value, &method.replace("index", "find"), args)?;
            position.as_usize().map(Value::from).ok_or_else(not_found)
        }
        (ValueKind::String, "split", _) => {
            let args = [argument(args, 0, "sep"), argument(args, 1, "maxsplit")];
            pycompat::unknown_method_callback(state, value, method, &args)
        }
        (ValueKind::Seq | ValueKind::Iterable, "index", [item]) => {
            let position = value.try_iter()?.position(|other| other == *item);
            let position = position.ok_or_else(not_found)?;
            state.consume_fuel(position as u64)?;
            Ok(position.into())
        }
        (ValueKind::Seq | ValueKind::Iterable | ValueKind::Map, "copy", []) => Ok(value.clone()),
        _ => pycompat::unknown_method_callback(state, value, method, args),
    }
}

/// Pays in advance for the methods whose result can be far larger than `text`.
fn charge_result(state: &State, text: &str, method: &str, args: &[Value]) -> Result<(), Error> {
    match method {
        "format" => text.split('{').skip(1).try_for_each(|field| {
            // An earlier brace can be the fill character.
            let spec = field.rsplit_once('}').map_or("", |(spec, _)| spec);
            for number in spec.split(|c: char| !c.is_ascii_digit()) {
                // A width or precision. `format` refuses one that does not parse.
                charge_bytes(state, number.parse().unwrap_or(0))?;
            }
            args.iter().try_for_each(|arg| charge_value(state, arg))
        }),
        "split" | "rsplit" | "splitlines" => {
            let parts = match argument(args, 0, "sep").as_str() {
                Some(separator) => text.matches(separator).count(),
                None if method == "splitlines" => text.lines().count(),
                None => text.split_whitespace().count(),
            };
            charge_bytes(state, parts * size_of::<Value>())
        }
        _ => Ok(()),
    }
}

/// Returns an argument that may be positional or named, or undefined if it is absent.
pub(super) fn argument(args: &[Value], position: usize, name: &str) -> Value {
    let positional = args.get(position).filter(|arg| !arg.is_kwargs()).cloned();
    let named = || {
        args.last()
            .filter(|arg| arg.is_kwargs())?
            .get_attr(name)
            .ok()
    };
    positional.or_else(named).unwrap_or_default()
}

/// Matches the characters that `strip(chars)` removes. Python's whitespace includes the ASCII
/// separators.
pub(super) fn strip_set(chars: Option<&str>) -> impl Fn(char) -> bool {
    let chars = chars.map(|chars| chars.chars().unique().collect::<BTreeSet<_>>());
    move |c| match &chars {
        Some(chars) => chars.contains(&c),
        None => c.is_whitespace() || matches!(c, '\x1c'..='\x1f'),
    }
}

fn call_str(text: &str, method: &str, args: &[Value]) -> Option<Value> {
    let first = args.first().and_then(Value::as_str);
    let tuple = |parts: [&str; 3]| Value::from(Tuple::from(parts.map(Value::from)));

    Some(match method {
        "strip" => text.trim_matches(strip_set(first)).into(),
        "lstrip" => text.trim_start_matches(strip_set(first)).into(),
        "rstrip" => text.trim_end_matches(strip_set(first)).into(),
        "removeprefix" => text.strip_prefix(first?).unwrap_or(text).into(),
        "removesuffix" => text.strip_suffix(first?).unwrap_or(text).into(),
        "partition" => match text.split_once(first?) {
            Some((head, tail)) => tuple([head, first?, tail]),
            None => tuple([text, "", ""]),
        },
        "rpartition" => match text.rsplit_once(first?) {
            Some((head, tail)) => tuple([head, first?, tail]),
            None => tuple(["", "", text]),
        },
        "rsplit" => {
            let max_splits = argument(args, 1, "maxsplit")
                .as_usize()
                .unwrap_or(usize::MAX);
            let parts: Vec<_> = text.rsplitn(max_splits.saturating_add(1), first?).collect();
            parts.into_iter().rev().collect()
        }
        "find" if args.len() == 2 => {
            let start = args[1].as_usize()?;
            let rest: String = text.chars().skip(start).collect();
            let position = |offset| (start + rest[..offset].chars().count()) as i64;
            rest.find(first?).map_or(-1, position).into()
        }
        "title" => title(text).into(),
        _ => return None,
    })
}

/// Unlike the `title` filter, starts a word after every character that has no case.
fn title(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut in_word = false;
    for c in text.chars() {
        if in_word {
            out.extend(c.to_lowercase());
        } else {
            out.extend(c.to_uppercase());
        }
        in_word = c.is_lowercase() || c.is_uppercase();
    }
    out
}

fn not_found() -> Error {
    Error::new(ErrorKind::InvalidOperation, "index: value not found")
}
