//! Reads the structure of regular expressions, and of Lark and GBNF grammars.
//!
//! Syntax errors are left to the engine, whose dialect may differ.

use std::collections::HashMap;

use serde_json::{Deserializer, Value};

use super::budget::{Budget, ComplexityError, MAX_NESTING, MAX_POSITIONS, Result, ensure};
use super::graph::{Edge, Graph, NodeId};
use super::json_schema;

pub(crate) fn check_regex(pattern: &str, budget: &mut Budget) -> Result {
    let mut reader = SyntaxReader::new(budget);
    reader.read_regex(pattern)?;
    reader.graph.check()
}

pub(crate) fn check_grammar(text: &str, budget: &mut Budget) -> Result {
    // Holds even if an engine disagrees about the dialect, or about where a string or comment ends.
    let brackets = text.matches('[').count() as u64;
    ensure(brackets <= MAX_POSITIONS, ComplexityError::Positions)?;

    let mut reader = SyntaxReader::new(budget);
    reader.read_grammar(text)?;
    reader.graph.check()
}

struct SyntaxReader<'a> {
    budget: &'a mut Budget,
    graph: Graph,
    rules: HashMap<&'a str, NodeId>,
    /// The innermost open group, or the rule.
    current: NodeId,
    enclosing: Vec<NodeId>,
}

impl<'a> SyntaxReader<'a> {
    fn new(budget: &'a mut Budget) -> Self {
        let mut graph = Graph::default();
        Self {
            budget,
            current: graph.add_node(),
            graph,
            rules: HashMap::new(),
            enclosing: Vec::new(),
        }
    }

    fn read_regex(&mut self, mut rest: &str) -> Result {
        while let Some(symbol) = take_char(&mut rest) {
            match symbol {
                '(' => {
                    rest = rest.strip_prefix('?').unwrap_or(rest);
                    self.open_group()?;
                }
                ')' => self.close_group(),
                '[' => {
                    take_until(&mut rest, ']');
                    self.add_class()?;
                }
                '.' => self.add_class()?,
                '\\' => match take_char(&mut rest) {
                    Some('d' | 'D' | 's' | 'S' | 'w' | 'W' | 'p' | 'P') => self.add_class()?,
                    // The braces hold a code point, not a count.
                    Some('x' | 'u') if rest.starts_with('{') => {
                        rest = rest[1..].trim_start_matches(|c: char| c.is_ascii_hexdigit());
                    }
                    _ => self.add(Edge::LEAF),
                },
                '?' | '*' | '+' => self.repeat(1)?,
                '{' => self.read_count(&mut rest)?,
                _ => self.add(Edge::LEAF),
            }
        }
        Ok(())
    }

    fn read_grammar(&mut self, mut rest: &'a str) -> Result {
        let is_gbnf = rest.contains("::=");
        loop {
            let start = rest;
            let Some(symbol) = take_char(&mut rest) else {
                return Ok(());
            };
            match symbol {
                '"' => {
                    let repeats = take_until(&mut rest, '"').len().max(1) as u64;
                    self.add(Edge {
                        repeats,
                        ..Edge::LEAF
                    });
                }
                '#' => skip_line(&mut rest),
                '/' if rest.starts_with('/') => skip_line(&mut rest),
                '/' => {
                    self.open_group()?;
                    self.read_regex(take_until(&mut rest, '/'))?;
                    self.close_group();
                    rest = rest.trim_start_matches(['i', 'm', 's', 'l', 'u', 'x']);
                }
                '[' if is_gbnf => {
                    take_until(&mut rest, ']');
                    self.add_class()?;
                }
                '.' if is_gbnf => self.add_class()?,
                '(' | '[' => self.open_group()?,
                ')' | ']' => self.close_group(),
                '?' | '*' | '+' => self.repeat(1)?,
                '{' | '~' => self.read_count(&mut rest)?,
                '%' if rest.starts_with("json") => rest = self.read_schema(&rest[4..])?,
                _ if is_name_char(symbol) => rest = self.read_name(start),
                _ => {}
            }
        }
    }

    /// Reads a rule's definition or a reference to it, and returns the remaining text.
    fn read_name(&mut self, text: &'a str) -> &'a str {
        let rest = text.trim_start_matches(is_name_char);
        let name = &text[..text.len() - rest.len()];
        let rule = *self
            .rules
            .entry(name)
            .or_insert_with(|| self.graph.add_node());

        // Lark allows a priority after the name.
        let after = rest.trim_start_matches(|c: char| c == '.' || c.is_ascii_digit());
        if after.trim_start().starts_with(':') {
            self.current = rule;
            self.enclosing.clear();
            return after;
        }
        self.add(Edge::reference(rule));
        rest
    }

    /// Checks the schema after `%json`, and returns the remaining text.
    fn read_schema(&mut self, text: &'a str) -> Result<&'a str> {
        let mut values = Deserializer::from_str(text).into_iter::<Value>();
        let schema = values.next().and_then(|parsed| parsed.ok());
        json_schema::check(&schema.ok_or(ComplexityError::Json)?, self.budget)?;
        self.add(Edge::LEAF);
        Ok(&text[values.byte_offset()..])
    }

    /// Reads the bounds of `{m,n}` or `~m..n`.
    fn read_count(&mut self, rest: &mut &str) -> Result {
        let after = rest.trim_start_matches(|c: char| c.is_ascii_digit() || ",. \t".contains(c));
        let bounds = rest[..rest.len() - after.len()].split(|c: char| !c.is_ascii_digit());
        let counts = bounds.filter(|digits| !digits.is_empty());
        let Some(count) = counts
            .map(|digits| digits.parse().unwrap_or(u64::MAX))
            .max()
        else {
            return Ok(());
        };
        *rest = after.strip_prefix('}').unwrap_or(after);
        self.repeat(count)
    }

    fn add(&mut self, edge: Edge) {
        self.graph.edges_mut(self.current).push(edge);
    }

    fn add_class(&mut self) -> Result {
        self.add(Edge::LEAF);
        self.budget.add_positions(1)
    }

    fn repeat(&mut self, count: u64) -> Result {
        if let Some(edge) = self.graph.edges_mut(self.current).last_mut() {
            edge.repeats = edge.repeats.saturating_mul(count.max(1));
        }
        self.budget.add_positions(count)
    }

    fn open_group(&mut self) -> Result {
        let group = self.graph.add_node();
        self.add(Edge::nested(group));
        self.enclosing
            .push(std::mem::replace(&mut self.current, group));
        ensure(
            self.enclosing.len() <= MAX_NESTING,
            ComplexityError::Nesting,
        )
    }

    fn close_group(&mut self) {
        self.current = self.enclosing.pop().unwrap_or(self.current);
    }
}

fn is_name_char(symbol: char) -> bool {
    symbol.is_alphanumeric() || symbol == '_' || symbol == '-'
}

fn take_char(rest: &mut &str) -> Option<char> {
    let mut chars = rest.chars();
    let first = chars.next();
    *rest = chars.as_str();
    first
}

/// Takes the text before the first unescaped `end`, and skips `end`.
fn take_until<'a>(rest: &mut &'a str, end: char) -> &'a str {
    let text = *rest;
    while let Some(symbol) = take_char(rest) {
        if symbol == end {
            return &text[..text.len() - rest.len() - end.len_utf8()];
        }
        if symbol == '\\' {
            take_char(rest);
        }
    }
    text
}

fn skip_line(rest: &mut &str) {
    *rest = rest.trim_start_matches(|c| c != '\n' && c != '\r');
}
