//! Compiled guides of one model, shared by its engines.
//!
//! Called by the worker before it hands a sequence over ([`Guides::prepare`]) and by the engine ([`Guides::begin`]), which finds the
//! guide compiled then. The vocabulary is read when the first guide comes: that takes half a second, once.
//! Never: compiles on the caller's stack, since the library goes as deep as a schema's references do.
//! Bounds: [`KEPT_MAX`] compiled guides with [`KEPT_BYTES_MAX`] of text, the one used longest ago goes; one is compiled at a time and
//! [`WAITING_MAX`] wait, within [`limits`]: a second at worst, mostly milliseconds; a mask within 60 ms at worst, mostly 50 µs.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::OnceLock;
use std::sync::PoisonError;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::thread;

use llguidance::Matcher;
use llguidance::ParserFactory;
use llguidance::api::ParserLimits;
use llguidance::panic_utils::catch_unwind;
use llguidance::token_bytes_from_tokenizer_json;
use llguidance::toktrie::ApproximateTokEnv;
use llguidance::toktrie::TokEnv;
use llguidance::toktrie::TokRxInfo;
use llguidance::toktrie::TokTrie;
use starling_ids::TokenId;

use super::Course;
use super::grammar;
use starling_protocol::model::ModelCard;
use starling_protocol::structured_output::Guide;
use starling_protocol::structured_output::GuideError;
use starling_protocol::tokenizer::TokenizerBundle;

const KEPT_MAX: usize = 32;
/// Callers that may wait for the compiler; a thread each.
const WAITING_MAX: usize = 16;
/// Text that the kept guides were made from. Compiled, the worst takes a thousand times as much.
const KEPT_BYTES_MAX: usize = 4 * starling_protocol::structured_output::BYTES_MAX;

/// Memory that the system sets aside, of which only what is used is taken. A guide of [`starling_protocol::structured_output::BYTES_MAX`] needs up to 60 MB.
const STACK_BYTES: usize = 512 << 20;

/// How much work a guide may make. The library's own limits would let one mask take half a second.
fn limits() -> ParserLimits {
    ParserLimits {
        max_items_in_row: 1_000,
        initial_lexer_fuel: 500_000,
        step_lexer_fuel: 50_000,
        step_max_items: 10_000,
        max_lexer_states: 10_000,
        max_grammar_size: 10_000,
        precompute_large_lexemes: true,
        verbose_errors: false,
    }
}

/// See the module.
pub struct Guides {
    tokenizer_json: String,
    eos_ids: Vec<TokenId>,
    vocab_size: usize,
    factory: OnceLock<Result<ParserFactory, GuideError>>,
    /// Held while one is compiled.
    compiling: Mutex<()>,
    /// How many hold that or wait for it.
    waiting: AtomicUsize,
    /// The one used last at the end.
    kept: Mutex<Vec<(Guide, Arc<Compiled>)>>,
}

impl fmt::Debug for Guides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Guides({} kept)", lock(&self.kept).len())
    }
}

/// A guide at its beginning.
pub(super) struct Compiled {
    /// Never moved, so what it has learnt of its expressions is as small as it was.
    fresh: Mutex<Matcher>,
    /// Answers begin with a copy of this one and share what they learn with it.
    shared: Mutex<Matcher>,
}

impl Compiled {
    pub(super) fn matcher(&self) -> Matcher {
        lock(&self.shared).clone()
    }

    /// Forgets what was learnt: a bound on that was reached. Answers that run keep theirs.
    pub(super) fn renew(&self) -> Matcher {
        let fresh = lock(&self.fresh).deep_clone();
        *lock(&self.shared) = fresh.clone();
        fresh
    }
}

impl Guides {
    /// For a model with this tokenizer.
    #[must_use]
    pub fn new(bundle: &TokenizerBundle, card: &ModelCard) -> Self {
        Self {
            tokenizer_json: bundle.tokenizer_json.clone(),
            eos_ids: card.eos_ids.clone(),
            vocab_size: card.vocab_size as usize,
            factory: OnceLock::new(),
            compiling: Mutex::default(),
            waiting: AtomicUsize::new(0),
            kept: Mutex::default(),
        }
    }

    /// Compiles a guide, if it is not kept already. Blocks for as long as that takes.
    ///
    /// # Errors
    /// The library's reason why it cannot be followed.
    pub fn prepare(&self, guide: &Guide) -> Result<(), GuideError> {
        self.compiled(guide).map(drop)
    }

    /// Follows an answer that has said so much.
    ///
    /// # Errors
    /// As [`Guides::prepare`], and when the answer does not follow the guide.
    pub fn begin(&self, guide: &Guide, said: &[TokenId]) -> Result<Course, GuideError> {
        Course::new(self.compiled(guide)?, said)
    }

    fn compiled(&self, guide: &Guide) -> Result<Arc<Compiled>, GuideError> {
        guide.check()?;
        if let Some(known) = self.known(guide) {
            return Ok(known);
        }
        let _place = Place::take(&self.waiting)?;
        let _one = lock(&self.compiling);
        // Another one may have waited for the same.
        if let Some(known) = self.known(guide) {
            return Ok(known);
        }
        let compiled = Arc::new(deep(|| self.compile(guide))?);
        let mut kept = lock(&self.kept);
        kept.push((guide.clone(), compiled.clone()));
        while kept.len() > KEPT_MAX || kept.iter().map(|(guide, _)| guide.bytes()).sum::<usize>() > KEPT_BYTES_MAX {
            kept.remove(0);
        }
        Ok(compiled)
    }

    fn known(&self, guide: &Guide) -> Option<Arc<Compiled>> {
        let mut kept = lock(&self.kept);
        let at = kept.iter().position(|(known, _)| known == guide)?;
        kept[at..].rotate_left(1);
        kept.last().map(|(_, compiled)| compiled.clone())
    }

    fn compile(&self, guide: &Guide) -> Result<Compiled, GuideError> {
        let factory = self.factory.get_or_init(|| self.factory()).as_ref().map_err(Clone::clone)?;
        let parser = factory.create_parser(grammar::of(guide)?).map_err(|error| reason(&error))?;
        let fresh = Matcher::new(Ok(parser));
        let mut tried = fresh.deep_clone();
        tried.compute_mask().map_err(|error| match tried.stop_reason() {
            // Its first token is nowhere to be found.
            llguidance::api::StopReason::NoExtensionBias => GuideError::Wrong("nothing can follow it".to_owned()),
            _ => reason(&error),
        })?;
        Ok(Compiled { fresh: Mutex::new(fresh), shared: Mutex::new(tried) })
    }

    /// What the library must know of the model.
    fn factory(&self) -> Result<ParserFactory, GuideError> {
        let build = || {
            let tokenizer = serde_json::from_str(&self.tokenizer_json)?;
            let mut words = token_bytes_from_tokenizer_json(&tokenizer)?;
            // Some models have more numbers than tokens.
            words.resize(self.vocab_size, Vec::new());
            let first = self.eos_ids.first().copied().unwrap_or_default();
            let trie = TokTrie::from(&TokRxInfo::new(words.len() as u32, first), &words);
            let trie = if self.eos_ids.is_empty() { trie } else { trie.with_eos_tokens(&self.eos_ids) };
            let environment: TokEnv = Arc::new(ApproximateTokEnv::new(trie));
            let mut factory = ParserFactory::new_simple(&environment)?;
            factory.quiet();
            *factory.limits_mut() = limits();
            Ok(factory)
        };
        catch_unwind(AssertUnwindSafe(build))
            .map_err(|error| GuideError::Wrong(format!("this model's tokenizer cannot be guided: {}", reason(&error))))
    }
}

/// One of those that wait for the compiler.
struct Place<'a>(&'a AtomicUsize);

impl<'a> Place<'a> {
    fn take(waiting: &'a AtomicUsize) -> Result<Self, GuideError> {
        let place = Self(waiting);
        match waiting.fetch_add(1, Ordering::Relaxed) {
            before if before < WAITING_MAX => Ok(place),
            waiting => Err(GuideError::Busy { waiting, limit: WAITING_MAX }),
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Does it on a stack that is deep enough.
fn deep<T: Send>(work: impl FnOnce() -> Result<T, GuideError> + Send) -> Result<T, GuideError> {
    let no_thread = |error: std::io::Error| GuideError::NoMemory(format!("there is no memory to compile it: {error}"));
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("guide".to_owned()).stack_size(STACK_BYTES);
        let thread = builder.spawn_scoped(scope, work).map_err(no_thread)?;
        thread.join().unwrap_or_else(|_| Err(GuideError::Wrong("the compiler panicked".to_owned())))
    })
}

/// What the library says, without what is for its own people: at most 300 characters of it.
pub(super) fn reason(error: &impl ToString) -> GuideError {
    let said = error.to_string();
    let said = said.split("\n<").next().unwrap_or_default().trim();
    GuideError::Wrong(said.chars().take(300).collect())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
