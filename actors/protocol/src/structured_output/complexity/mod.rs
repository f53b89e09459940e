//! Bounds the nesting and expansion of a constraint before any engine compiles it.
//!
//! A few bytes can overflow a grammar compiler's stack or occupy it for minutes. Schemas, regular
//! expressions and grammars are read into a graph in linear time, which is then measured.

mod budget;
mod graph;
mod json_schema;
mod syntax;
#[cfg(test)]
mod tests;

use std::collections::HashSet;

use budget::Result;
pub(super) use budget::{Budget, ComplexityError};
use serde_json::Value;
pub(super) use syntax::{check_grammar, check_regex};

pub(super) fn check_schema(text: &str, budget: &mut Budget) -> Result {
    let root = serde_json::from_str(text).or(Err(ComplexityError::Json))?;
    json_schema::check(&root, budget)
}

/// Checks a schema that is not enforced, and returns its patterns.
pub(super) fn check_unenforced(schema: &Value) -> Result<HashSet<String>> {
    let mut budget = Budget::unenforced();
    json_schema::check(schema, &mut budget)?;
    Ok(budget.patterns)
}
