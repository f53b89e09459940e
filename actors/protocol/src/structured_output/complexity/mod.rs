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

use thiserror::Error;

use super::{Format, StructuredOutput};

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
/// References that an engine may resolve in ways that hide their depth, such as through `$anchor`.
const MAX_OPAQUE_REFERENCES: u64 = 32;

/// The limit that a constraint exceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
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
        "references that are not JSON pointers into the schema exceed the limit of {MAX_OPAQUE_REFERENCES}; write them as `#/$defs/NAME`"
    )]
    OpaqueReferences,
    #[error("`type` lists a type twice; remove the duplicate")]
    DuplicateType,
    #[error("the schema is not valid JSON, or is nested too deeply")]
    Json,
}

type Result<T = ()> = std::result::Result<T, ComplexityError>;

/// Checks a constraint whose size in bytes is within its limit.
pub(super) fn check(constraint: &StructuredOutput) -> Result {
    let mut budget = Budget::default();
    match constraint {
        StructuredOutput::Schema(text) => json_schema::check_text(text, &mut budget),
        StructuredOutput::Regex(pattern) => syntax::check_regex(pattern, &mut budget),
        StructuredOutput::Grammar(text) => syntax::check_grammar(text, &mut budget),
        StructuredOutput::Tag(tag) => check_format(&tag.format, &mut budget),
        StructuredOutput::Choice(_) | StructuredOutput::Object => Ok(()),
    }
}

fn check_format(root: &Format, budget: &mut Budget) -> Result {
    // A tag repeats the format of a tool call wherever a call may start.
    let mut seen = HashSet::new();
    let mut pending = vec![root];
    while let Some(format) = pending.pop() {
        match format {
            Format::Value(schema, _) if seen.insert(format) => {
                json_schema::check_text(&schema.text, budget)?;
            }
            Format::Regex(pattern) if seen.insert(format) => syntax::check_regex(pattern, budget)?,
            Format::Grammar(text) if seen.insert(format) => syntax::check_grammar(text, budget)?,
            Format::Triggered { rules, .. } => pending.extend(rules.iter().map(|(_, rule)| rule)),
            Format::Sequence(formats) | Format::OneOf(formats) => pending.extend(formats),
            Format::Optional(format) | Format::Repeated(format) => pending.push(format),
            _ => {}
        }
    }
    Ok(())
}

/// The costs that add up over all parts of a constraint.
#[derive(Default)]
struct Budget {
    positions: u64,
    transitions: u64,
    opaque_references: u64,
    /// Compilers share the rules of equal patterns and equal length limits.
    patterns: HashSet<String>,
    lengths: HashSet<[Option<u64>; 2]>,
}

impl Budget {
    /// Charges a class or a repetition of up to `steps` steps.
    fn add_positions(&mut self, steps: u64) -> Result {
        self.positions += steps.clamp(1, MAX_UNROLLED_STEPS);
        ensure(self.positions <= MAX_POSITIONS, ComplexityError::Positions)
    }

    fn add_transitions(&mut self, transitions: u64) -> Result {
        self.transitions += transitions;
        ensure(
            self.transitions <= MAX_TRANSITIONS,
            ComplexityError::Transitions,
        )
    }

    fn add_opaque_reference(&mut self) -> Result {
        self.opaque_references += 1;
        ensure(
            self.opaque_references <= MAX_OPAQUE_REFERENCES,
            ComplexityError::OpaqueReferences,
        )
    }
}

fn ensure(is_within_limit: bool, error: ComplexityError) -> Result {
    if is_within_limit { Ok(()) } else { Err(error) }
}
