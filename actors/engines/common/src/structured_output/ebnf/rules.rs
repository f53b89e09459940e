//! Collects grammar rules, and hides the notational differences between Lark and GBNF.

use std::collections::HashMap;

use itertools::Itertools;
use starling_protocol::structured_output::{MAX_CONSTRAINT_BYTES, StructuredOutputError};

const MAX_GRAMMAR_BYTES: usize = 16 * MAX_CONSTRAINT_BYTES;
/// llama.cpp expands a counted repetition into one rule per count, and rejects large counts.
const MAX_REPETITIONS: u64 = 1_000;

/// The right-hand side of a rule, or why there is none.
pub(super) type Expression = Result<String, StructuredOutputError>;

/// A grammar notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// llguidance's variant of Lark, which has a separate lexer.
    Lark,
    /// llama.cpp's character-level notation, which XGrammar also reads.
    Gbnf,
}

pub(super) struct RuleSet {
    pub(super) dialect: Dialect,
    text: String,
    count: usize,
    /// Names by kind and body, so that equal rules are defined once.
    names: HashMap<(RuleKind, String), String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum RuleKind {
    Plain,
    Lexeme,
    Lazy,
}

impl RuleSet {
    pub(super) fn new(dialect: Dialect) -> Self {
        Self {
            dialect,
            text: String::new(),
            count: 0,
            names: HashMap::new(),
        }
    }

    /// Returns a name to [`define`](Self::define) later, for recursive rules.
    pub(super) fn reserve(&mut self) -> String {
        self.count += 1;
        format!("r{}", self.count)
    }

    pub(super) fn define(&mut self, name: &str, body: &str) {
        let operator = match self.dialect {
            Dialect::Lark => ": ",
            Dialect::Gbnf => " ::= ",
        };
        self.text.extend([name, operator, body, "\n"]);
    }

    /// Defines a rule and returns its name.
    pub(super) fn rule(&mut self, body: String) -> String {
        self.intern(RuleKind::Plain, body)
    }

    /// Defines a regular rule that llguidance's lexer matches as one unit.
    pub(super) fn lexeme(&mut self, body: String) -> String {
        match self.dialect {
            Dialect::Lark => self.intern(RuleKind::Lexeme, body),
            Dialect::Gbnf => self.rule(body),
        }
    }

    /// Defines a Lark lexeme that ends at its shortest match.
    pub(super) fn lazy_lexeme(&mut self, body: String) -> String {
        let lexeme = self.lexeme(body);
        self.intern(RuleKind::Lazy, lexeme)
    }

    fn intern(&mut self, kind: RuleKind, body: String) -> String {
        let key = (kind, body);
        if let Some(name) = self.names.get(&key) {
            return name.clone();
        }
        let mut name = self.reserve();
        if kind == RuleKind::Lexeme {
            name.make_ascii_uppercase();
        }
        let attribute = if kind == RuleKind::Lazy { "[lazy]" } else { "" };
        self.define(&format!("{name}{attribute}"), &key.1);
        self.names.insert(key, name.clone());
        name
    }

    /// Returns a character class. `members` is the text between the brackets.
    pub(super) fn class(&self, members: &str) -> String {
        match self.dialect {
            Dialect::Lark => format!("/[{members}]/"),
            Dialect::Gbnf => format!("[{members}]"),
        }
    }

    pub(super) fn check_size(&self) -> Result<(), StructuredOutputError> {
        if self.text.len() > MAX_GRAMMAR_BYTES {
            return Err(StructuredOutputError::too_large());
        }
        Ok(())
    }

    pub(super) fn finish(mut self, start: &str) -> Result<String, StructuredOutputError> {
        match self.dialect {
            Dialect::Lark => self.define("start", start),
            Dialect::Gbnf => self.define("root", start),
        }
        self.check_size()?;
        Ok(self.text)
    }
}

pub(super) fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            _ if c.is_control() => quoted += &escape(c),
            _ => quoted.push(c),
        }
    }
    quoted + "\""
}

/// Escapes a character for use in a class.
pub(super) fn escape(c: char) -> String {
    match u32::from(c) {
        _ if c.is_ascii_alphanumeric() => c.to_string(),
        code @ ..=0xFFFF => format!("\\u{code:04X}"),
        code => format!("\\U{code:08X}"),
    }
}

pub(super) fn alternatives(expressions: impl IntoIterator<Item = String>) -> String {
    format!("({})", expressions.into_iter().join(" | "))
}

/// Returns `None` if the counts are too large or contradictory.
pub(super) fn repeat(expression: &str, min: u64, max: Option<u64>) -> Option<String> {
    if !(min..=MAX_REPETITIONS).contains(&max.unwrap_or(min)) {
        return None;
    }
    Some(match (min, max) {
        (_, Some(0)) => quote(""),
        (0, None) => format!("({expression})*"),
        (_, None) => format!("({expression}){{{min},}}"),
        (_, Some(max)) => format!("({expression}){{{min},{max}}}"),
    })
}
