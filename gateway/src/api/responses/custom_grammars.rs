//! The grammars of custom tools.
//!
//! The model writes a custom tool's input as an argument of a function, escaped in its own format,
//! so an engine cannot apply the grammar while it samples. The finished input is checked instead.

use std::collections::HashMap;

use starling_protocol::structured_output::MAX_CONSTRAINT_BYTES;
use starling_protocol::structured_output::recognizer::{COMPILER_STACK_BYTES, Recognizer};

use crate::api::translate::Result;
use crate::chat::request::structured_output::unenforceable;
use crate::chat::validate::field_reader::FieldReader;

/// Bounds the time to compile a request's grammars.
const MAX_GRAMMARS: usize = 16;
/// How much larger than its source a compiled grammar can be.
const COMPILED_SIZE_RATIO: usize = 1_000;

/// The grammars of a request, by the function name that the model sees.
#[derive(Default)]
pub(super) struct CustomGrammars {
    recognizers: HashMap<String, Recognizer>,
    source_bytes: usize,
}

impl CustomGrammars {
    /// Reads a custom tool's `format`. Returns the sentence that shows its grammar to the model.
    pub(super) fn add(&mut self, function_name: &str, mut format: FieldReader) -> Result<String> {
        match format.required("type", FieldReader::string)?.as_str() {
            "text" => return Ok(String::new()),
            "grammar" => {}
            _ => return Err(format.invalid("type", "must be text or grammar")),
        }

        let syntax = format.required("syntax", FieldReader::string)?;
        let compile = match syntax.as_str() {
            "lark" => Recognizer::from_lark,
            "regex" => Recognizer::from_regex,
            _ => return Err(format.invalid("syntax", "must be lark or regex")),
        };

        let definition = format.required("definition", FieldReader::string)?;
        self.source_bytes += definition.len();
        if self.recognizers.len() == MAX_GRAMMARS || self.source_bytes > MAX_CONSTRAINT_BYTES {
            let rule = format!(
                "exceeds a request's limit of {MAX_GRAMMARS} grammars with {MAX_CONSTRAINT_BYTES} bytes in total"
            );
            return Err(format.invalid("definition", rule));
        }

        let recognizer = stacker::grow(COMPILER_STACK_BYTES, || compile(&definition))
            .map_err(|error| unenforceable(&format.field_path("definition"), &error))?;
        self.recognizers
            .insert(function_name.to_owned(), recognizer);
        Ok(format!(
            " It must match this {syntax} grammar:\n{definition}"
        ))
    }

    /// Returns false if the function has a grammar that `input` does not match.
    pub(super) fn allows(&self, function_name: &str, input: &str) -> bool {
        let recognizer = self.recognizers.get(function_name);
        recognizer.is_none_or(|recognizer| recognizer.matches(input))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        COMPILED_SIZE_RATIO * self.source_bytes
    }
}
