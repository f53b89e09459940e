//! Structured output: constrains generation to a JSON schema, regex, choice list or grammar, using
//! llguidance.
//!
//! [`GrammarCache`] compiles each constraint once per model, off the engine thread.
//! [`GrammarMatcher`] computes one sequence's token masks. Masks depend only on the output tokens,
//! so a migrated sequence continues identically. [`ebnf`] and [`xgrammar`] translate structural
//! tags into the notations of llguidance and of external engines.

pub mod ebnf;
mod grammar;
mod grammar_cache;
mod matcher;
#[cfg(test)]
mod tests;
pub mod xgrammar;

pub use grammar_cache::GrammarCache;
pub use matcher::GrammarMatcher;
