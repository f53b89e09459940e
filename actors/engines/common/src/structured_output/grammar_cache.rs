//! LRU cache of compiled grammars, shared by the engines of one model.
//!
//! Grammars compile one at a time on a thread with a large stack, because llguidance recurses
//! through schema references. The first compilation also builds the token trie (0.5 s). Compiling
//! typically takes milliseconds and at worst 1 s; a mask typically takes 50 µs and at worst 60 ms.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;

use llguidance::panic_utils::catch_unwind;
use llguidance::toktrie::{ApproximateTokEnv, TokEnv, TokRxInfo, TokTrie};
use llguidance::{Matcher, ParserFactory, token_bytes_from_tokenizer_json};
use parking_lot::Mutex;
use starling_ids::TokenId;
use starling_protocol::model::ModelCard;
use starling_protocol::structured_output::recognizer::{
    self, COMPILER_STACK_BYTES, parser_limits, to_client_error,
};
use starling_protocol::structured_output::{StructuredOutput, StructuredOutputError};
use starling_protocol::tokenizer::TokenizerBundle;

use super::{GrammarMatcher, grammar};

const MAX_ENTRIES: usize = 32;
/// Limit on concurrent compilation requests, each of which blocks a thread.
const MAX_WAITERS: usize = 16;
/// Total source size of the cached grammars. The compiled form can be 1,000 times larger.
const MAX_SOURCE_BYTES: usize = 4 * starling_protocol::structured_output::MAX_CONSTRAINT_BYTES;

/// Compiles and caches structured output grammars for one model.
#[derive(derive_more::Debug)]
#[debug("GrammarCache({} entries)", entries.lock().len())]
pub struct GrammarCache {
    tokenizer_json: String,
    eos_ids: Vec<TokenId>,
    vocab_size: usize,
    factory: OnceLock<Result<ParserFactory, StructuredOutputError>>,
    /// Matches special tokens by their text, for the markers of structural tags.
    marker_factory: OnceLock<Result<ParserFactory, StructuredOutputError>>,
    compile_lock: Mutex<()>,
    /// Threads holding or waiting for `compile_lock`.
    waiting: AtomicUsize,
    /// Most recently used last.
    entries: Mutex<Vec<(StructuredOutput, Arc<CompiledGrammar>)>>,
}

/// Matchers in a grammar's start state.
pub(super) struct CompiledGrammar {
    /// Kept for `reset`. It never consumes tokens, so its lazily built lexer tables stay minimal.
    pristine: Mutex<Matcher>,
    /// Cloned for each sequence. Clones share lexer tables.
    shared: Mutex<Matcher>,
}

impl CompiledGrammar {
    pub(super) fn matcher(&self) -> Matcher {
        self.shared.lock().clone()
    }

    /// Discards the shared lexer tables after they hit a limit. Running sequences keep the old
    /// tables.
    pub(super) fn reset(&self) -> Matcher {
        let pristine = self.pristine.lock().deep_clone();
        *self.shared.lock() = pristine.clone();
        pristine
    }
}

impl GrammarCache {
    /// Creates an empty cache for a model.
    pub fn new(bundle: &TokenizerBundle, card: &ModelCard) -> Self {
        Self {
            tokenizer_json: bundle.tokenizer_json.clone(),
            eos_ids: card.eos_ids.clone(),
            vocab_size: card.vocab_size as usize,
            factory: OnceLock::new(),
            marker_factory: OnceLock::new(),
            compile_lock: Mutex::default(),
            waiting: AtomicUsize::new(0),
            entries: Mutex::default(),
        }
    }

    /// Compiles a grammar unless it is cached, blocking until done.
    ///
    /// # Errors
    /// Fails if the constraint is invalid or the compiler is overloaded.
    pub fn precompile(&self, constraint: &StructuredOutput) -> Result<(), StructuredOutputError> {
        self.get_or_compile(constraint).map(drop)
    }

    /// Creates a matcher that has consumed `output`.
    ///
    /// # Errors
    /// Fails like [`Self::precompile`], or if `output` violates the grammar.
    pub fn create_matcher(
        &self,
        constraint: &StructuredOutput,
        output: &[TokenId],
    ) -> Result<GrammarMatcher, StructuredOutputError> {
        GrammarMatcher::new(self.get_or_compile(constraint)?, output)
    }

    fn get_or_compile(
        &self,
        constraint: &StructuredOutput,
    ) -> Result<Arc<CompiledGrammar>, StructuredOutputError> {
        constraint.validate()?;
        if let Some(cached) = self.lookup(constraint) {
            return Ok(cached);
        }
        let _permit = CompilePermit::try_acquire(&self.waiting)?;
        let _guard = self.compile_lock.lock();
        // Another thread may have compiled this grammar in the meantime.
        if let Some(cached) = self.lookup(constraint) {
            return Ok(cached);
        }
        let compiled = Arc::new(run_on_large_stack(|| self.compile_or_relax(constraint))?);
        let mut entries = self.entries.lock();
        entries.push((constraint.clone(), compiled.clone()));
        let mut source_bytes: usize = entries.iter().map(|(source, _)| source.size_bytes()).sum();
        while entries.len() > MAX_ENTRIES || source_bytes > MAX_SOURCE_BYTES {
            let (evicted, _) = entries.remove(0);
            source_bytes -= evicted.size_bytes();
        }
        Ok(compiled)
    }

    fn lookup(&self, constraint: &StructuredOutput) -> Option<Arc<CompiledGrammar>> {
        let mut entries = self.entries.lock();
        let index = entries
            .iter()
            .position(|(cached, _)| cached == constraint)?;
        entries[index..].rotate_left(1);
        entries.last().map(|(_, compiled)| compiled.clone())
    }

    /// Relaxes non-strict schemas until the constraint compiles.
    fn compile_or_relax(
        &self,
        constraint: &StructuredOutput,
    ) -> Result<CompiledGrammar, StructuredOutputError> {
        let mut constraint = constraint.clone();
        loop {
            match (self.compile(&constraint), &mut constraint) {
                (Err(error), StructuredOutput::Tag(tag)) => {
                    if !tag.relax() {
                        return Err(without_source(&error));
                    }
                }
                (result, _) => return result,
            }
        }
    }

    fn compile(
        &self,
        constraint: &StructuredOutput,
    ) -> Result<CompiledGrammar, StructuredOutputError> {
        let has_markers =
            matches!(constraint, StructuredOutput::Tag(tag) if tag.as_json().is_none());
        let factory = if has_markers {
            &self.marker_factory
        } else {
            &self.factory
        };
        let factory = factory.get_or_init(|| self.build_factory(has_markers));
        let factory = factory.as_ref().map_err(Clone::clone)?;

        let parser = recognizer::compile(factory, grammar::from_constraint(constraint)?)?;
        let pristine = Matcher::new(Ok(parser));
        let mut warmed = pristine.deep_clone();
        warmed
            .compute_mask()
            .map_err(|error| match warmed.stop_reason() {
                // No token can start the output.
                llguidance::api::StopReason::NoExtensionBias => {
                    StructuredOutputError::Invalid("grammar matches nothing".to_owned())
                }
                _ => to_client_error(&error),
            })?;

        Ok(CompiledGrammar {
            pristine: Mutex::new(pristine),
            shared: Mutex::new(warmed),
        })
    }

    fn build_factory(
        &self,
        special_tokens_as_text: bool,
    ) -> Result<ParserFactory, StructuredOutputError> {
        let build = || {
            let tokenizer = serde_json::from_str(&self.tokenizer_json)?;
            let mut token_bytes = token_bytes_from_tokenizer_json(&tokenizer)?;

            // Some models pad the vocabulary beyond the tokenizer's size.
            token_bytes.resize(self.vocab_size, Vec::new());
            for (id, bytes) in (0..).zip(&mut token_bytes) {
                let is_special = matches!(bytes[..], [TokTrie::SPECIAL_TOKEN_MARKER, _, ..]);
                if special_tokens_as_text && is_special && !self.eos_ids.contains(&id) {
                    bytes.remove(0);
                }
            }

            let primary_eos = self.eos_ids.first().copied().unwrap_or_default();
            let info = TokRxInfo::new(token_bytes.len() as u32, primary_eos);
            let mut trie = TokTrie::from(&info, &token_bytes);
            if !self.eos_ids.is_empty() {
                trie = trie.with_eos_tokens(&self.eos_ids);
            }
            let environment: TokEnv = Arc::new(ApproximateTokEnv::new(trie));

            let mut factory = ParserFactory::new_simple(&environment)?;
            factory.quiet();
            *factory.limits_mut() = parser_limits();
            Ok(factory)
        };

        catch_unwind(AssertUnwindSafe(build)).map_err(|error| {
            StructuredOutputError::Invalid(format!(
                "tokenizer does not support structured output: {}",
                to_client_error(&error)
            ))
        })
    }
}

/// A slot in the bounded compilation queue.
struct CompilePermit<'a>(&'a AtomicUsize);

impl<'a> CompilePermit<'a> {
    fn try_acquire(waiting: &'a AtomicUsize) -> Result<Self, StructuredOutputError> {
        let permit = Self(waiting);
        match waiting.fetch_add(1, Ordering::Relaxed) {
            before if before < MAX_WAITERS => Ok(permit),
            waiting => Err(StructuredOutputError::Busy {
                waiting,
                limit: MAX_WAITERS,
            }),
        }
    }
}

impl Drop for CompilePermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn run_on_large_stack<T: Send>(
    work: impl FnOnce() -> Result<T, StructuredOutputError> + Send,
) -> Result<T, StructuredOutputError> {
    let spawn_error = |error: std::io::Error| {
        StructuredOutputError::OutOfMemory(format!(
            "failed to spawn grammar compiler thread: {error}"
        ))
    };
    thread::scope(|scope| {
        let builder = thread::Builder::new()
            .name("grammar".to_owned())
            .stack_size(COMPILER_STACK_BYTES);
        let thread = builder.spawn_scoped(scope, work).map_err(spawn_error)?;
        thread
            .join()
            .map_err(|_| StructuredOutputError::Invalid("grammar compiler panicked".to_owned()))?
    })
}

/// Removes the position and the numbered source lines from an error in a generated grammar.
fn without_source(error: &StructuredOutputError) -> StructuredOutputError {
    let message = error.to_string();
    let positioned = message
        .strip_prefix("at ")
        .and_then(|rest| rest.split_once("): "));
    let message = positioned.map_or(message.as_str(), |(_, rest)| rest);
    let is_source = |line: &str| line.trim_start().starts_with(|c: char| c.is_ascii_digit());
    let lines: Vec<_> = message
        .lines()
        .take_while(|line| !is_source(line))
        .collect();
    StructuredOutputError::Invalid(lines.join("\n"))
}
