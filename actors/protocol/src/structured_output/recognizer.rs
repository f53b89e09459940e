//! Compiles clients' grammars with llguidance within fixed limits, and matches whole texts.

use std::panic::AssertUnwindSafe;

use llguidance::api::{GrammarInit, ParserLimits, TopLevelGrammar};
use llguidance::panic_utils::catch_unwind;
use llguidance::toktrie::{ApproximateTokEnv, InferenceCapabilities};
use llguidance::{ParserFactory, TokenParser};
use parking_lot::Mutex;

use super::{StructuredOutput, StructuredOutputError};

/// The stack that compiling needs. Only touched pages use memory, and a maximum-size grammar touches
/// up to 60 MB.
pub const COMPILER_STACK_BYTES: usize = 512 << 20;

/// Lexer fuel for the first bytes of all lexemes together.
const FIRST_BYTE_FUEL: u64 = 2_000_000;
/// Limit on the comparisons of Earley items for one text. Only an ambiguous grammar comes near it.
const MAX_ITEM_COMPARISONS: usize = 100_000_000;

/// Tighter than llguidance's defaults, which allow a single mask to take 0.5 s.
pub fn parser_limits() -> ParserLimits {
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

/// Compiles `grammar`. Needs a stack of [`COMPILER_STACK_BYTES`], and takes at worst 1 s.
///
/// # Errors
/// Fails if the grammar is invalid or exceeds a limit.
pub fn compile(
    factory: &ParserFactory,
    grammar: TopLevelGrammar,
) -> Result<TokenParser, StructuredOutputError> {
    factory
        .create_parser_from_init_default(check_lexer_cost(factory, grammar)?)
        .map_err(|error| to_client_error(&error))
}

/// Computes the lexer's first transitions with limited fuel, and returns the parsed grammar.
/// llguidance computes them without a limit, which takes gigabytes for a large `multipleOf`.
fn check_lexer_cost(
    factory: &ParserFactory,
    grammar: TopLevelGrammar,
) -> Result<GrammarInit, StructuredOutputError> {
    let check = || {
        let environment = Some(factory.tok_env().clone());
        let (rules, lexemes) =
            GrammarInit::Serialized(grammar).to_internal(environment, parser_limits())?;

        let mut lexer = lexemes.to_regex_vec(&mut parser_limits())?;
        lexer.set_fuel(FIRST_BYTE_FUEL);
        let start = lexer.initial_state(&lexemes.all_lexemes());
        let is_affordable = (0..=u8::MAX).all(|byte| {
            lexer.transition(start, byte);
            !lexer.has_error()
        });
        Ok(is_affordable.then_some(GrammarInit::Internal(rules, lexemes)))
    };

    let checked = catch_unwind(AssertUnwindSafe(check)).map_err(|error| to_client_error(&error))?;
    checked.ok_or_else(|| {
        let reason = "grammar is too complex; use simpler patterns or a smaller `multipleOf`";
        StructuredOutputError::Invalid(reason.to_owned())
    })
}

/// Strips debug details from an llguidance error and truncates it to 300 characters.
pub fn to_client_error(error: &impl ToString) -> StructuredOutputError {
    let message = error.to_string();
    let message = message.split("\n<").next().unwrap_or_default().trim();
    StructuredOutputError::Invalid(message.chars().take(300).collect())
}

/// Decides whether a whole text matches a grammar.
#[derive(derive_more::Debug)]
#[debug("Recognizer")]
pub struct Recognizer(Mutex<TokenParser>);

impl Recognizer {
    /// Compiles a Lark grammar, at the cost of [`compile`].
    ///
    /// # Errors
    /// Fails if the grammar is invalid or exceeds a limit.
    pub fn from_lark(text: &str) -> Result<Self, StructuredOutputError> {
        StructuredOutput::Grammar(text.to_owned()).validate()?;
        Self::new(TopLevelGrammar::from_lark(text.to_owned()))
    }

    /// Compiles a regular expression, at the cost of [`compile`].
    ///
    /// # Errors
    /// Fails if the expression is invalid or exceeds a limit.
    pub fn from_regex(pattern: &str) -> Result<Self, StructuredOutputError> {
        StructuredOutput::Regex(pattern.to_owned()).validate()?;
        Self::new(TopLevelGrammar::from_regex(pattern))
    }

    fn new(grammar: TopLevelGrammar) -> Result<Self, StructuredOutputError> {
        let bytes = ApproximateTokEnv::single_byte_env();
        let mut factory = ParserFactory::new(&bytes, InferenceCapabilities::default(), &[])
            .map_err(|error| to_client_error(&error))?;
        factory.quiet();
        *factory.limits_mut() = parser_limits();

        let mut parser = compile(&factory, grammar)?;
        parser.start_without_prompt();
        Ok(Self(Mutex::new(parser)))
    }

    /// Returns false also if matching would exceed the limits, which count work and not time.
    pub fn matches(&self, text: &str) -> bool {
        let mut parser = self.0.lock().deep_clone();
        let recognize = || {
            let mut longest_row = parser.parser_stats().all_items;
            let mut comparisons = 0;

            for byte in text.bytes() {
                let num_items = parser.parser_stats().all_items;
                let num_backtracked = parser.consume_token(byte.into())?;

                // Each new item is compared with those of its own row and of an earlier one.
                let num_new = parser.parser_stats().all_items - num_items;
                longest_row = longest_row.max(num_new);
                comparisons += num_new * longest_row;
                if num_backtracked > 0 || comparisons > MAX_ITEM_COMPARISONS {
                    return Ok(false);
                }
            }
            Ok(parser.is_accepting())
        };
        catch_unwind(AssertUnwindSafe(recognize)).unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has the constructs of Codex's grammar for patches: a regex that may be empty, and an import.
    const EDITS: &str = r#"
start: "BEGIN" LF edit+ "END" LF?
edit: "FILE " /(.+)/ LF line+
line: ("+" | "-" | " ") /(.*)/ LF -> change
%import common.LF
"#;

    #[test]
    fn only_a_whole_text_matches() {
        let edits = Recognizer::from_lark(EDITS).unwrap();
        let long = "+let é = \"🙂\";\n".repeat(2_000);
        for (lines, end, expected) in [
            ("+a\n-\n b\n", "END", true),
            (&long, "END\n", true),
            ("+a\n", "", false),
            ("a\n", "END", false),
            ("+a\n", "END\nmore", false),
        ] {
            let text = format!("BEGIN\nFILE a b\n{lines}{end}");
            assert_eq!(edits.matches(&text), expected, "{text:.40}");
        }

        let digits = Recognizer::from_regex(r"^\d{2}/\d+$").unwrap();
        let matches = ["12/3", "12/", "a12/3", "12/3a", ""].map(|text| digits.matches(text));
        assert_eq!(matches, [true, false, false, false, false]);
    }

    #[test]
    fn ambiguous_grammar_has_a_limit_on_its_work() {
        let ambiguous = Recognizer::from_lark("start: s\ns: s s | \"a\"").unwrap();
        assert!(ambiguous.matches("aaaa"));
        assert!(!ambiguous.matches(&"a".repeat(10_000)));
    }
}
