//! Bounds the nesting and expansion of a constraint before any engine compiles it.
//!
//! A few bytes can overflow a grammar compiler's stack or occupy it for minutes. Schemas, regular
//! expressions and grammars are read into a graph in linear time, which is then measured.

mod graph;
mod json_schema;
mod syntax;
#[cfg(test)]
mod tests;

use std::collections::HashSet;

use serde_json::Value;
use thiserror::Error;

/// Levels of subschemas or groups.
const MAX_NESTING: usize = 64;
/// Levels when references are followed.
const MAX_DEPTH: usize = 256;
/// Elements when references and counted repetitions are written out.
const MAX_EXPANDED_SIZE: u64 = 200_000;
/// The value of `maxLength`, `minItems` and the like.
const MAX_COUNT: u64 = 1_000_000;
/// XGrammar matches the whole vocabulary against each class and each step of a repetition.
const MAX_POSITIONS: u64 = 2_048;
/// XGrammar's cost stops growing at about this many steps of one repetition.
const MAX_UNROLLED_STEPS: u64 = 128;
/// Any later optional property may follow each one, so their cost is quadratic.
const MAX_TRANSITIONS: u64 = 256 * 256;
/// A schema that is not enforced may have this many times the transitions.
const UNENFORCED_FACTOR: u64 = 16;

/// The limit that a constraint exceeds.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(super) enum ComplexityError {
    #[error("subschemas or groups exceed the limit of {MAX_NESTING} levels; nest them less deeply")]
    Nesting,
    #[error("references exceed the limit of {MAX_DEPTH} levels; shorten their chains")]
    Depth,
    #[error(
        "repetitions, references and intersections exceed the limit of {MAX_EXPANDED_SIZE} elements when expanded; lower the counts or nest them less deeply"
    )]
    Size,
    #[error("`{0}` exceeds the limit of {MAX_COUNT}; lower or remove it")]
    Count(&'static str),
    #[error(
        "character classes, repetitions and string lengths exceed the limit of {MAX_POSITIONS} positions; use fewer distinct patterns and length limits"
    )]
    Positions,
    #[error(
        "optional properties and `prefixItems` exceed the limit of {MAX_TRANSITIONS} transitions; require more properties, or remove `minProperties` and `maxProperties`"
    )]
    Transitions,
    #[error(
        "the reference `{0:.100}` is not a plain JSON pointer to a subschema; write it as `#/$defs/NAME`, without escapes"
    )]
    Reference(String),
    #[error("a subschema that contains a `$ref` has its own `$id`; remove the `$id`")]
    NestedId,
    #[error("`type` lists a type twice; remove the duplicate")]
    DuplicateType,
    #[error("the schema is not valid JSON, or is nested too deeply")]
    Json,
}

type Result<T = ()> = std::result::Result<T, ComplexityError>;

/// The costs that add up over all parts of a constraint.
#[derive(Default)]
pub(super) struct Budget {
    positions: u64,
    transitions: u64,
    is_unenforced: bool,
    /// Compilers share the rules of equal patterns and equal length limits.
    patterns: HashSet<String>,
    lengths: HashSet<[Option<u64>; 2]>,
}

/// Checks a schema that is not enforced, and returns its patterns.
pub(super) fn check_unenforced(schema: &Value) -> Result<HashSet<String>> {
    let mut budget = Budget {
        is_unenforced: true,
        ..Budget::default()
    };
    json_schema::check(schema, &mut budget)?;
    Ok(budget.patterns)
}

impl Budget {
    pub(super) fn add_schema(&mut self, text: &str) -> Result {
        let root = serde_json::from_str(text).or(Err(ComplexityError::Json))?;
        json_schema::check(&root, self)
    }

    pub(super) fn add_regex(&mut self, pattern: &str) -> Result {
        syntax::check_regex(pattern, self)
    }

    pub(super) fn add_grammar(&mut self, text: &str) -> Result {
        syntax::check_grammar(text, self)
    }

    /// Charges a class or a repetition of up to `steps` steps.
    fn add_positions(&mut self, steps: u64) -> Result {
        self.positions += steps.clamp(1, MAX_UNROLLED_STEPS);
        ensure(self.positions <= MAX_POSITIONS, ComplexityError::Positions)
    }

    fn add_transitions(&mut self, transitions: u64) -> Result {
        let factor = if self.is_unenforced {
            UNENFORCED_FACTOR
        } else {
            1
        };
        self.transitions += transitions;
        ensure(
            self.transitions <= MAX_TRANSITIONS * factor,
            ComplexityError::Transitions,
        )
    }
}

fn ensure(is_within_limit: bool, error: ComplexityError) -> Result {
    if is_within_limit { Ok(()) } else { Err(error) }
}
