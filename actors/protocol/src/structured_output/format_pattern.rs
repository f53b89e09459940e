//! Chooses between the `format` and the `pattern` of a string.
//!
//! Most grammar compilers follow only one of the two. Generators such as zod write both, and their
//! pattern is the exact form of the format, which is then only an annotation.

use serde_json::Value;

use super::keywords::{has_look_around, is_asserted_format};

/// The pattern of zod's `email`, whose look-ahead forbids a leading dot and consecutive dots.
const ZOD_EMAIL: &str = r"^(?!\.)(?!.*\.\.)([A-Za-z0-9_'+\-\.]*)[A-Za-z0-9_+-]@([A-Za-z0-9][A-Za-z0-9\-]*\.)+[A-Za-z]{2,}$";
/// Matches the same strings as [`ZOD_EMAIL`].
const PLAIN_EMAIL: &str = r"^([A-Za-z0-9_'+-]+\.)*[A-Za-z0-9_'+-]*[A-Za-z0-9_+-]@([A-Za-z0-9][A-Za-z0-9-]*\.)+[A-Za-z]{2,}$";

/// Returns the pattern that replaces both keywords of `schema`, if it spells out the whole string.
pub(super) fn find(schema: &Value) -> Option<&str> {
    let pattern = match schema["pattern"].as_str()? {
        ZOD_EMAIL => PLAIN_EMAIL,
        other => other,
    };
    let is_whole = pattern.starts_with('^') && pattern.ends_with('$') && !pattern.contains(".*");
    let is_usable = is_whole && !has_look_around(pattern);
    (is_usable && is_asserted_format(&schema["format"])).then_some(pattern)
}

/// Removes each `format` that a `pattern` replaces, from a schema that an engine gets unreduced.
pub fn remove_replaced_formats(schema: &mut Value) {
    let pattern = find(schema).map(Value::from);
    match schema {
        Value::Array(items) => items.iter_mut().for_each(remove_replaced_formats),
        Value::Object(members) => {
            if let Some(pattern) = pattern {
                members.shift_remove("format");
                members.insert("pattern".to_owned(), pattern);
            }
            for (keyword, value) in members {
                if keyword != "const" && keyword != "enum" {
                    remove_replaced_formats(value);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::structured_output::schema::{Enforcement, reduce};
    use crate::structured_output::xgrammar::check_strict;

    fn list_of(format: &str, pattern: &str) -> Value {
        json!({"items": {"type": "string", "format": format, "pattern": pattern}})
    }

    #[test]
    fn pattern_of_the_whole_string_replaces_the_format() {
        let date = r"^\d{4}-01-0[1-9]$";
        for (format, pattern, enforced) in [("date", date, date), ("email", ZOD_EMAIL, PLAIN_EMAIL)]
        {
            let mut schema = list_of(format, pattern);
            let expected = json!({"items": {"type": "string", "pattern": enforced}});
            assert_eq!(check_strict(&schema), Ok(()));
            assert_eq!(
                reduce(&schema, &schema, Enforcement::Strict).unwrap(),
                expected
            );

            remove_replaced_formats(&mut schema);
            assert_eq!(schema, expected);
        }
    }

    #[test]
    fn format_stays_beside_any_other_pattern() {
        for pattern in ["^2020", "^2020.*$", r"^(?!0)[\d-]+$"] {
            let mut schema = list_of("date", pattern);
            assert!(check_strict(&schema).is_err(), "{pattern}");

            remove_replaced_formats(&mut schema);
            assert_eq!(schema, list_of("date", pattern));
        }
    }
}
