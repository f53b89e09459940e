//! Answers of a given form: JSON by a schema, an expression, a choice, a grammar.
//!
//! A [`Guide`] is asked for; `grammar` says it in the library's words (llguidance), [`Guides`] compiles it once for a model and
//! remembers that, and `course` follows one answer through it: which tokens may come next, and whether it may end. Called by the
//! engine; the worker has a guide compiled before it hands the sequence over ([`Guides::prepare`]), off the engine's thread.
//! Never: looks at probabilities, or remembers more of an answer than its tokens, so that one which goes on elsewhere goes on alike.
//! Bounds: [`BYTES_MAX`] of text; those of `compile` on time and memory.

mod grammar_cache;
mod matcher;
mod grammar;
#[cfg(test)]
mod tests;

pub use grammar_cache::Guides;
pub use matcher::Course;
