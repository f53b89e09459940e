//! Rejects regular expressions that are too expensive to parse, wherever they appear in a schema or
//! grammar.
//!
//! llguidance's fuel limits apply only after parsing, and external engines may have no limits at
//! all. Constructs are counted in the raw text, which overestimates but does not depend on an
//! engine's regex syntax.

use super::StructuredOutputError;

/// Bounds recursion: deeply nested groups overflow llama.cpp's stack.
const MAX_GROUPS: usize = 1_024;
/// Bounds recursion: a long run of quantifiers overflows XGrammar's stack.
const MAX_QUANTIFIERS: usize = 4_096;
/// Each Unicode class expands to hundreds of ranges.
const MAX_UNICODE_CLASSES: usize = 1_024;
/// Case folding visits every code point of a class, which takes milliseconds for a large one.
const MAX_CASE_INSENSITIVE_CLASSES: usize = 64;

/// Checks a regex, or a schema or grammar that embeds some. `is_lark` also recognizes flags written
/// as `/regex/i`.
pub(super) fn check(text: &str, is_lark: bool) -> Result<(), StructuredOutputError> {
    let count = |needles: &[&str]| -> usize {
        needles
            .iter()
            .map(|needle| text.matches(needle).count())
            .sum()
    };
    let check_count = |count: usize, max: usize, construct: &str| {
        if count > max {
            return Err(StructuredOutputError::Invalid(format!(
                "{count} {construct} exceed the limit of {max}; simplify the patterns"
            )));
        }
        Ok(())
    };

    check_count(count(&["("]), MAX_GROUPS, "groups")?;
    let objects = count(&["{\"", "{}"]);
    check_count(
        count(&["?", "*", "+", "~", "{"]) - objects,
        MAX_QUANTIFIERS,
        "quantifiers",
    )?;
    check_count(
        count(&[r"\p", r"\P", r"\w", r"\W"]),
        MAX_UNICODE_CLASSES,
        "Unicode classes",
    )?;

    if has_ignore_case_flag(text, "(?") || (is_lark && has_ignore_case_flag(text, "/")) {
        check_count(
            count(&[r"\p", r"\P", "["]),
            MAX_CASE_INSENSITIVE_CLASSES,
            "case-insensitive character classes",
        )?;
    }

    Ok(())
}

fn has_ignore_case_flag(text: &str, opener: &str) -> bool {
    text.split(opener).skip(1).any(|rest| {
        let flags = rest
            .split(|c: char| !c.is_ascii_alphabetic())
            .next()
            .unwrap_or_default();
        flags.contains('i') && flags.chars().all(|flag| "imsluxRU".contains(flag))
    })
}

#[cfg(test)]
mod tests {
    use crate::structured_output::StructuredOutput;

    #[test]
    fn expensive_patterns_are_rejected_before_any_engine_parses_them() {
        let classes = r"\p{Any}".repeat(100);
        for constraint in [
            StructuredOutput::Schema(format!(
                r#"{{"pattern":"{}a{}"}}"#,
                "(".repeat(9_000),
                ")".repeat(9_000)
            )),
            StructuredOutput::Regex(r"\w".repeat(9_000)),
            StructuredOutput::Regex(format!(r"\c[{}", "{1}".repeat(9_000))),
            StructuredOutput::Regex(format!("(?si){classes}")),
            StructuredOutput::Grammar(format!("start: /{classes}/i")),
        ] {
            assert!(
                constraint
                    .validate()
                    .unwrap_err()
                    .to_string()
                    .contains("exceed the limit")
            );
        }

        assert_eq!(
            StructuredOutput::Regex(r"(?i)[a-z]+@\w+".to_owned()).validate(),
            Ok(())
        );
        assert_eq!(
            StructuredOutput::Grammar(format!(r#"start: "/items" /{classes}/"#)).validate(),
            Ok(())
        );
    }
}
