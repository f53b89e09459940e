//! The limits on a constraint, and the costs that count toward them.

use std::collections::{HashMap, HashSet};

use thiserror::Error;

/// Levels of subschemas or groups.
pub(super) const MAX_NESTING: usize = 64;
/// Levels when references are followed.
pub(super) const MAX_DEPTH: usize = 256;
/// Elements when references and counted repetitions are written out.
pub(super) const MAX_EXPANDED_SIZE: u64 = 200_000;
/// The value of `maxLength`, `minItems` and the like.
pub(super) const MAX_COUNT: u64 = 1_000_000;
/// One pattern, also in a schema that is too large to be enforced.
pub(super) const MAX_PATTERN_BYTES: usize = 64 << 10;
/// XGrammar matches the whole vocabulary against each class and each step of a repetition.
pub(super) const MAX_POSITIONS: u64 = 2_048;
/// XGrammar's cost stops growing at about this many steps of one repetition.
const MAX_UNROLLED_STEPS: u64 = 128;
/// Any later optional property may follow each one, so their cost is quadratic.
const MAX_TRANSITIONS: u64 = 256 * 256;
/// A schema that is not enforced may have this many times the transitions.
const UNENFORCED_FACTOR: u64 = 16;

/// The limit that a constraint exceeds.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum ComplexityError {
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
    #[error("a schema or the argument of `Regex` is not valid JSON, or is nested too deeply")]
    Json,
    #[error("a comment contains a carriage return, at which only some engines end it; remove it")]
    CarriageReturn,
}

pub(crate) type Result<T = ()> = std::result::Result<T, ComplexityError>;

/// The measures of a schema, pattern or grammar, which add to those of one that embeds it.
#[derive(Clone, Copy, Default)]
pub(super) struct Measures {
    /// See [`MAX_NESTING`].
    pub(super) nesting: usize,
    /// See [`MAX_DEPTH`].
    pub(super) depth: usize,
    /// See [`MAX_EXPANDED_SIZE`].
    pub(super) size: u64,
}

/// The deepest level that a reader has reached.
#[derive(Default)]
pub(super) struct NestingTracker(pub(super) usize);

impl NestingTracker {
    pub(super) fn record(&mut self, level: usize) -> Result {
        self.0 = self.0.max(level);
        ensure(level <= MAX_NESTING, ComplexityError::Nesting)
    }
}

/// The costs that add up over all parts of a constraint.
#[derive(Default)]
pub(crate) struct Budget {
    positions: u64,
    transitions: u64,
    is_unenforced: bool,
    /// Compilers share the rules of equal patterns and equal length limits.
    pub(super) patterns: HashMap<String, Measures>,
    pub(super) lengths: HashSet<[Option<u64>; 2]>,
}

impl Budget {
    pub(super) fn unenforced() -> Self {
        Self {
            is_unenforced: true,
            ..Self::default()
        }
    }

    /// Charges a class or a repetition of up to `steps` steps.
    pub(super) fn add_positions(&mut self, steps: u64) -> Result {
        self.positions += steps.clamp(1, MAX_UNROLLED_STEPS);
        ensure(self.positions <= MAX_POSITIONS, ComplexityError::Positions)
    }

    pub(super) fn add_transitions(&mut self, transitions: u64) -> Result {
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

pub(super) fn ensure(is_within_limit: bool, error: ComplexityError) -> Result {
    if is_within_limit { Ok(()) } else { Err(error) }
}
