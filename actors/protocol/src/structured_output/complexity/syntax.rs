//! Reads the structure of regular expressions, and of Lark and GBNF grammars.
//!
//! Syntax errors are left to the engine, whose dialect may differ.

use std::collections::HashMap;

use serde_json::{Deserializer, Value};

use super::budget::{
    Budget, ComplexityError, MAX_POSITIONS, Measures, NestingTracker, Result, ensure,
};
use super::graph::{Edge, Graph, NodeId};
use super::json_schema;

pub(super) fn check_regex(pattern: &str, budget: &mut Budget) -> Result<Measures> {
    let mut reader = SyntaxReader::new(budget);
    reader.read_regex(pattern)?;
    reader.graph.check(&reader.nesting)
}

pub(super) fn check_grammar(text: &str, budget: &mut Budget) -> Result<Measures> {
    // Holds even if an engine disagrees about the dialect, or about where a string or comment ends.
    let brackets = text.matches('[').count() as u64;
    ensure(brackets <= MAX_POSITIONS, ComplexityError::Positions)?;

    let mut reader = SyntaxReader::new(budget);
    reader.read_grammar(text)?;
    reader.graph.check(&reader.nesting)
}

type Rules<'a> = HashMap<&'a str, NodeId>;

/// An open group, or a grammar nested with `%lark`.
struct Group<'a> {
    parent: NodeId,
    /// The rules that a nested grammar hides.
    outer_rules: Option<Rules<'a>>,
}

/// A name that begins a rule if `:` or `::=` follows.
struct RuleHead {
    rule: NodeId,
    /// The number of edges that the previous rule had before this name.
    previous_edges: usize,
}

struct SyntaxReader<'a> {
    budget: &'a mut Budget,
    graph: Graph,
    nesting: NestingTracker,
    rules: Rules<'a>,
    /// The innermost open group, or the rule.
    current: NodeId,
    enclosing: Vec<Group<'a>>,
    head: Option<RuleHead>,
    /// Whether the line has had no name yet.
    is_line_start: bool,
    /// Whether the current rule was defined with `::=`.
    is_gbnf: bool,
}

impl<'a> SyntaxReader<'a> {
    fn new(budget: &'a mut Budget) -> Self {
        let mut graph = Graph::default();
        Self {
            budget,
            current: graph.add_node(),
            graph,
            nesting: NestingTracker::default(),
            rules: HashMap::new(),
            enclosing: Vec::new(),
            head: None,
            is_line_start: true,
            is_gbnf: false,
        }
    }

    /// Reads a regular expression, whose unbalanced groups do not affect the text around it.
    fn read_regex(&mut self, mut rest: &str) -> Result {
        let outer_levels = self.enclosing.len();
        // Rust's syntax allows classes inside a class.
        let mut open_classes = 0_usize;

        while let Some(symbol) = take_char(&mut rest) {
            match symbol {
                '(' => {
                    rest = rest.strip_prefix('?').unwrap_or(rest);
                    self.open_group()?;
                }
                ')' if self.enclosing.len() > outer_levels => self.close_group(),
                '[' => {
                    let members = take_until(&mut rest, ']');
                    open_classes += members.matches('[').count() - members.matches(r"\[").count();
                    self.nesting.record(self.enclosing.len() + open_classes)?;
                    self.add_class()?;
                }
                ']' if open_classes > 0 => open_classes -= 1,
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
                '{' => self.read_count(&mut rest).map(drop)?,
                _ => self.add(Edge::LEAF),
            }
        }

        while self.enclosing.len() > outer_levels {
            self.close_group();
        }
        Ok(())
    }

    fn read_grammar(&mut self, mut rest: &'a str) -> Result {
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
                '\n' | '\r' => self.is_line_start = true,
                '#' => skip_comment(&mut rest)?,
                '/' if rest.starts_with('/') => skip_comment(&mut rest)?,
                '/' => {
                    self.read_nested_regex(take_until(&mut rest, '/'))?;
                    rest = rest.trim_start_matches(['i', 'm', 's', 'l', 'u', 'x']);
                }
                '<' => self.read_special_token(&mut rest),
                ':' => self.read_colon(&mut rest),
                '[' if self.is_gbnf => {
                    take_until(&mut rest, ']');
                    self.add_class()?;
                }
                '.' if self.is_gbnf => self.add_class()?,
                '(' | '[' => self.open_group()?,
                ')' | ']' | '}' => self.close_group(),
                '?' | '*' | '+' => self.repeat(1)?,
                '~' => self.read_count(&mut rest).map(drop)?,
                '{' => self.read_brace(&mut rest)?,
                '%' => self.read_directive(&mut rest)?,
                _ if is_name_char(symbol) => {
                    rest = start;
                    self.read_name(&mut rest)?;
                }
                _ => {}
            }
        }
    }

    fn read_nested_regex(&mut self, pattern: &str) -> Result {
        self.open_group()?;
        self.read_regex(pattern)?;
        self.close_group();
        Ok(())
    }

    /// Reads the rest of a token such as `</think>`, whose characters start no regex or comment.
    fn read_special_token(&mut self, rest: &mut &str) {
        let after = rest.trim_start_matches(|c: char| !c.is_whitespace() && c != '<' && c != '>');
        if let Some(after) = after.strip_prefix('>') {
            *rest = after;
            self.add(Edge::LEAF);
        }
    }

    /// Reads a reference to a rule, which may turn out to be the head of its definition.
    fn read_name(&mut self, rest: &mut &'a str) -> Result {
        let name = take_name(rest);
        if self.is_gbnf && name == "Regex" && rest.trim_start().starts_with('(') {
            return self.read_regex_macro(rest);
        }

        let rule = self.find_rule(name);
        // In Lark, a priority, options or parameters may follow the name that begins the line.
        if (self.is_line_start || self.is_gbnf) && self.is_top_level() {
            self.head = Some(RuleHead {
                rule,
                previous_edges: self.graph.edges_mut(self.current).len(),
            });
        }
        self.is_line_start = false;
        self.add(Edge::reference(rule));
        Ok(())
    }

    /// Reads the start of XGrammar's `Regex("...")`.
    fn read_regex_macro(&mut self, rest: &mut &str) -> Result {
        *rest = &rest.trim_start()[1..];
        self.open_group()?;
        match take_json(rest)? {
            Value::String(pattern) => self.read_regex(&pattern),
            _ => Err(ComplexityError::Json),
        }
    }

    /// Reads the rest of `:` or `::=`, which define a rule, or of the `::` before a parameter.
    fn read_colon(&mut self, rest: &mut &str) {
        let is_gbnf = rest.starts_with(":=");
        if let Some(after) = rest.strip_prefix(':') {
            *rest = after;
            if !is_gbnf {
                return;
            }
        }

        let is_top_level = self.is_top_level();
        if let Some(head) = self.head.take_if(|_| is_top_level) {
            let edges = self.graph.edges_mut(self.current);
            edges.truncate(head.previous_edges);
            self.current = head.rule;
            self.is_gbnf = is_gbnf;
        }
    }

    fn read_directive(&mut self, rest: &mut &'a str) -> Result {
        match take_name(rest) {
            "json" => {
                let inner = json_schema::check(&take_json(rest)?, self.budget)?;
                self.nesting.record(self.enclosing.len() + inner.nesting)?;
                self.add(Edge {
                    repeats: inner.size.max(1),
                    inner_depth: inner.depth,
                    ..Edge::LEAF
                });
            }
            "lark" => {
                skip_space(rest)?;
                if let Some(after) = rest.strip_prefix('{') {
                    *rest = after;
                    self.open_grammar()?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Reads a count, or opens the group of a template's arguments or of options.
    fn read_brace(&mut self, rest: &mut &str) -> Result {
        if !self.read_count(rest)? {
            self.open_group()?;
        }
        Ok(())
    }

    /// Reads the bounds of `{m,n}` or `~m..n`. Returns false if there are none.
    fn read_count(&mut self, rest: &mut &str) -> Result<bool> {
        let is_bound = |c: char| c.is_ascii_digit() || c.is_whitespace() || ",.+".contains(c);
        let after = rest.trim_start_matches(is_bound);
        let bounds = rest[..rest.len() - after.len()].trim_end();
        let counts = bounds.split(|c: char| !c.is_ascii_digit());
        let Some(count) = counts
            .filter(|digits| !digits.is_empty())
            .map(|digits| digits.parse().unwrap_or(u64::MAX))
            .max()
        else {
            return Ok(false);
        };
        *rest = after.strip_prefix('}').unwrap_or(&rest[bounds.len()..]);
        self.repeat(count).map(|()| true)
    }

    fn find_rule(&mut self, name: &'a str) -> NodeId {
        let entry = self.rules.entry(name);
        *entry.or_insert_with(|| self.graph.add_node())
    }

    /// Returns whether no group is open within the innermost grammar.
    fn is_top_level(&self) -> bool {
        let innermost = self.enclosing.last();
        innermost.is_none_or(|group| group.outer_rules.is_some())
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
        self.open(None)
    }

    fn open_grammar(&mut self) -> Result {
        let outer_rules = std::mem::take(&mut self.rules);
        self.open(Some(outer_rules))?;
        let start = self.find_rule("start");
        self.add(Edge::reference(start));
        self.head = None;
        self.is_line_start = true;
        Ok(())
    }

    fn open(&mut self, outer_rules: Option<Rules<'a>>) -> Result {
        let group = self.graph.add_node();
        self.add(Edge::nested(group));
        self.enclosing.push(Group {
            parent: std::mem::replace(&mut self.current, group),
            outer_rules,
        });
        self.nesting.record(self.enclosing.len())
    }

    fn close_group(&mut self) {
        let Some(group) = self.enclosing.pop() else {
            return;
        };
        self.current = group.parent;
        if let Some(rules) = group.outer_rules {
            self.rules = rules;
            self.head = None;
        }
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

fn take_name<'a>(rest: &mut &'a str) -> &'a str {
    let text = *rest;
    *rest = text.trim_start_matches(is_name_char);
    &text[..text.len() - rest.len()]
}

fn take_json(rest: &mut &str) -> Result<Value> {
    let text = *rest;
    let mut values = Deserializer::from_str(text).into_iter();
    let value = values.next().and_then(|parsed| parsed.ok());
    *rest = &text[values.byte_offset()..];
    value.ok_or(ComplexityError::Json)
}

/// Skips to the end of the line.
fn skip_comment(rest: &mut &str) -> Result {
    let (comment, after) = rest.split_at(rest.find('\n').unwrap_or(rest.len()));
    *rest = after;
    ensure(
        !comment.trim_end().contains('\r'),
        ComplexityError::CarriageReturn,
    )
}

/// Skips whitespace and comments.
fn skip_space(rest: &mut &str) -> Result {
    *rest = rest.trim_start();
    while rest.starts_with('#') || rest.starts_with("//") {
        skip_comment(rest)?;
        *rest = rest.trim_start();
    }
    Ok(())
}
