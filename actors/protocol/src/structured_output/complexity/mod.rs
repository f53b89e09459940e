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

use budget::Result;
pub(super) use budget::{Budget, ComplexityError};
use serde_json::Value;

pub(super) fn check_schema(text: &str, budget: &mut Budget) -> Result {
    let root = serde_json::from_str(text).or(Err(ComplexityError::Json))?;
    json_schema::check(&root, budget).map(drop)
}

pub(super) fn check_regex(pattern: &str, budget: &mut Budget) -> Result {
    syntax::check_regex(pattern, budget).map(drop)
}

pub(super) fn check_grammar(text: &str, budget: &mut Budget) -> Result {
    syntax::check_grammar(text, budget).map(drop)
}

/// Checks a schema that is not enforced, and returns its patterns.
pub(super) fn check_unenforced(schema: &Value) -> Result<Vec<String>> {
    let mut budget = Budget::unenforced();
    json_schema::check(schema, &mut budget)?;
    Ok(budget.patterns.into_keys().collect())
}
