//! Rules for unconstrained text that ends at a marker.
//!
//! Lark has lazy lexemes, intersection and negation for this. GBNF gets the markers' Aho-Corasick
//! automaton, with one rule per state.

use std::collections::{BTreeMap, VecDeque};

use super::rules::{Dialect, RuleSet, alternatives, escape, quote};

const ANY_TEXT: &str = "/(?s:.*)/";

/// Matches text up to and including the first `end`.
pub(super) fn until(rules: &mut RuleSet, end: &str, excludes: &[String]) -> String {
    match rules.dialect {
        Dialect::Lark => {
            let text = without(rules, &format!("{ANY_TEXT} {}", quote(end)), excludes);
            rules.lazy_lexeme(text)
        }
        Dialect::Gbnf => {
            let start = rules.reserve();
            Automaton::new(&[(end, String::new())], excludes).define(rules, &start, false);
            start
        }
    }
}

/// Matches the regular expression `body` and then `end`. Only Lark keeps `end` out of the body.
pub(super) fn terminated(rules: &mut RuleSet, body: &str, end: &str) -> String {
    let end = quote(end);
    match rules.dialect {
        Dialect::Lark => {
            rules.lazy_lexeme(format!("({body} {end}) & ~({ANY_TEXT} {end} /(?s:.+)/)"))
        }
        Dialect::Gbnf => format!("{body} {end}"),
    }
}

/// Matches text in which each trigger is followed by its expression.
pub(super) fn triggered(
    rules: &mut RuleSet,
    triggers: &[(&str, String)],
    excludes: &[String],
) -> String {
    if rules.dialect == Dialect::Gbnf {
        let start = rules.reserve();
        let exits = triggers
            .iter()
            .map(|(trigger, body)| (*trigger, format!("{body} {start}")));
        Automaton::new(&exits.collect::<Vec<_>>(), excludes).define(rules, &start, true);
        return start;
    }
    let text = without(rules, ANY_TEXT, excludes);
    let branches = triggers.iter().map(|(trigger, body)| {
        let head = rules.lazy_lexeme(format!("{text} {}", quote(trigger)));
        format!("{head} {body}")
    });
    format!("{}* {text}", alternatives(branches))
}

/// Defines a Lark lexeme that matches `body` unless the text contains one of `excludes`.
fn without(rules: &mut RuleSet, body: &str, excludes: &[String]) -> String {
    if excludes.is_empty() {
        return rules.lexeme(body.to_owned());
    }
    let excludes = alternatives(excludes.iter().map(|text| quote(text)));
    rules.lexeme(format!("({body}) & ~({ANY_TEXT} {excludes} {ANY_TEXT})"))
}

struct Automaton<'a> {
    /// The first state is the root.
    states: Vec<State<'a>>,
}

#[derive(Default)]
struct State<'a> {
    /// Transitions by character. Any other character leads to the root state.
    next: BTreeMap<char, usize>,
    matched: Option<Marker<'a>>,
}

#[derive(Clone, Copy)]
enum Marker<'a> {
    /// The marker ends the free text, and this grammar expression follows it.
    Exit(&'a str),
    Excluded,
}

impl<'a> Automaton<'a> {
    fn new(exits: &'a [(&str, String)], excludes: &[String]) -> Self {
        let mut automaton = Self {
            states: vec![State::default()],
        };
        for (text, expression) in exits {
            automaton.insert(text, Marker::Exit(expression));
        }
        for text in excludes {
            automaton.insert(text, Marker::Excluded);
        }
        automaton.add_failure_transitions();
        automaton
    }

    fn insert(&mut self, text: &str, marker: Marker<'a>) {
        let mut state = 0;
        for c in text.chars() {
            let new = self.states.len();
            state = *self.states[state].next.entry(c).or_insert(new);
            if state == new {
                self.states.push(State::default());
            }
        }
        self.states[state].matched = Some(marker);
    }

    /// In breadth-first order, each state inherits the transitions of its longest proper suffix.
    fn add_failure_transitions(&mut self) {
        let mut queue: VecDeque<_> = self.states[0]
            .next
            .values()
            .map(|state| (*state, 0))
            .collect();
        while let Some((state, suffix)) = queue.pop_front() {
            let mut next = self.states[suffix].next.clone();
            for (c, child) in &self.states[state].next {
                queue.push_back((*child, next.insert(*c, *child).unwrap_or(0)));
            }
            let matched = self.states[state].matched.or(self.states[suffix].matched);
            self.states[state] = State { next, matched };
        }
    }

    /// Defines the rule `start`. With `may_end`, the text may end in any state.
    fn define(&self, rules: &mut RuleSet, start: &str, may_end: bool) {
        let unmatched = |(_, state): &(usize, &State<'_>)| state.matched.is_none();
        for (index, state) in self.states.iter().enumerate().filter(unmatched) {
            let mut branches = Vec::from_iter(may_end.then(|| quote("")));
            for (c, target) in &state.next {
                let c = quote(&c.to_string());
                match self.states[*target].matched {
                    None => branches.push(format!("{c} {start}-{target}")),
                    Some(Marker::Exit(expression)) => branches.push(format!("{c} {expression}")),
                    Some(Marker::Excluded) => {}
                }
            }
            let listed: String = state.next.keys().copied().map(escape).collect();
            if index == 0 {
                rules.define(start, &format!("[^{listed}]* {}", alternatives(branches)));
            } else {
                branches.push(format!("[^{listed}] {start}"));
                rules.define(&format!("{start}-{index}"), &alternatives(branches));
            }
        }
    }
}
