//! Reads the structure of a JSON Schema.
//!
//! The value of an unknown keyword counts as a subschema, because some engine may know the keyword.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::budget::{
    Budget, ComplexityError, MAX_COUNT, MAX_PATTERN_BYTES, Measures, NestingTracker, Result, ensure,
};
use super::graph::{Edge, Graph, NodeId};
use super::syntax;
use crate::structured_output::keywords::{required, resolve};

const COUNT_KEYWORDS: [&str; 8] = [
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "minContains",
    "maxContains",
    "minProperties",
    "maxProperties",
];

pub(super) fn check(root: &Value, budget: &mut Budget) -> Result<Measures> {
    let mut reader = SchemaReader {
        root,
        budget,
        graph: Graph::default(),
        nesting: NestingTracker::default(),
        nodes: HashMap::new(),
        pending: Vec::new(),
        references: Vec::new(),
    };
    reader.find_node(root, 0);
    while let Some(subschema) = reader.pending.pop() {
        reader.nesting.record(subschema.level)?;
        reader.charge_keywords(subschema.value)?;
        reader.add_patterns(&subschema)?;
        reader.add_edges(&subschema)?;
    }
    reader.link_references()?;
    reader.graph.check(&reader.nesting)
}

struct Subschema<'a> {
    value: &'a Value,
    node: NodeId,
    level: usize,
}

struct SchemaReader<'a> {
    root: &'a Value,
    budget: &'a mut Budget,
    graph: Graph,
    nesting: NestingTracker,
    /// Identifies subschemas by address, so that each is read once.
    nodes: HashMap<*const Value, NodeId>,
    pending: Vec<Subschema<'a>>,
    references: Vec<(NodeId, &'a str)>,
}

impl<'a> SchemaReader<'a> {
    fn find_node(&mut self, value: &'a Value, level: usize) -> NodeId {
        *self
            .nodes
            .entry(std::ptr::from_ref(value))
            .or_insert_with(|| {
                let node = self.graph.add_node();
                self.pending.push(Subschema { value, node, level });
                node
            })
    }

    fn charge_keywords(&mut self, schema: &Value) -> Result {
        for keyword in COUNT_KEYWORDS {
            let is_within_limit = count(schema, keyword).is_none_or(|count| count <= MAX_COUNT);
            ensure(is_within_limit, ComplexityError::Count(keyword))?;
        }

        // XGrammar compiles the other keywords once for each entry, at every level.
        let types = schema["type"].as_array().into_iter().flatten();
        let mut seen = HashSet::new();
        let is_unique = types
            .filter_map(Value::as_str)
            .all(|name| seen.insert(name));
        ensure(is_unique, ComplexityError::DuplicateType)?;

        let lengths = ["minLength", "maxLength"].map(|keyword| count(schema, keyword));
        if let Some(longest) = lengths.into_iter().flatten().max()
            && self.budget.lengths.insert(lengths)
        {
            self.budget.add_positions(longest)?;
        }

        self.budget.add_transitions(count_transitions(schema))
    }

    fn add_patterns(&mut self, subschema: &Subschema<'a>) -> Result {
        let keys = member_names(&subschema.value["patternProperties"]);
        for pattern in keys.chain(subschema.value["pattern"].as_str()) {
            ensure(pattern.len() <= MAX_PATTERN_BYTES, ComplexityError::Size)?;
            let inner = match self.budget.patterns.get(pattern) {
                Some(known) => *known,
                None => {
                    let inner = syntax::check_regex(pattern, self.budget)?;
                    self.budget.patterns.insert(pattern.to_owned(), inner);
                    inner
                }
            };

            self.nesting.record(subschema.level + inner.nesting)?;
            // The size does not count again, because equal patterns share their rule.
            self.graph.edges_mut(subschema.node).push(Edge {
                inner_depth: inner.depth,
                ..Edge::LEAF
            });
        }
        Ok(())
    }

    fn add_edges(&mut self, subschema: &Subschema<'a>) -> Result {
        let Subschema {
            value: schema,
            node,
            level,
        } = *subschema;
        let combinations = self.count_combinations(schema);

        let min_items = count(schema, "minItems").unwrap_or(1).max(1);
        if min_items > 1 && !schema["items"].is_object() {
            let any_items = Edge {
                repeats: min_items,
                ..Edge::LEAF
            };
            self.graph.edges_mut(node).push(any_items);
        }

        for (keyword, value) in schema.as_object().into_iter().flatten() {
            let repeats = match keyword.as_str() {
                "items" => min_items,
                "allOf" => combinations,
                _ => 1,
            };
            for part in subschemas(keyword, value) {
                let edge = Edge::nested(self.find_node(part, level + 1));
                // A definition counts where it is referenced.
                if !matches!(keyword.as_str(), "$defs" | "definitions") {
                    self.graph.edges_mut(node).push(Edge { repeats, ..edge });
                }
            }
        }

        let moves_references = level > 0 && has_base_uri(schema) && has_reference(schema);
        ensure(!moves_references, ComplexityError::NestedId)?;
        if let Some(reference) = schema["$ref"].as_str() {
            self.references.push((node, reference));
        }
        Ok(())
    }

    /// Accepts only references that lead every engine to the same subschema, which has been read.
    fn link_references(&mut self) -> Result {
        for &(node, reference) in &self.references {
            // Engines differ in whether they decode escapes and skip empty segments.
            let is_plain = |segment: &str| !segment.is_empty() && !segment.contains(['%', '~']);
            let target = resolve(self.root, reference)
                .filter(|_| reference.split('/').all(is_plain))
                .and_then(|target| self.nodes.get(&std::ptr::from_ref(target)))
                .ok_or_else(|| ComplexityError::Reference(reference.to_owned()))?;
            self.graph.edges_mut(node).push(Edge::reference(*target));
        }
        Ok(())
    }

    /// Returns the number of variants after `allOf` is distributed over the unions in and beside it.
    fn count_combinations(&self, schema: &Value) -> u64 {
        let members = schema["allOf"].as_array().into_iter().flatten();
        let resolved = members.map(|member| {
            let target = member["$ref"]
                .as_str()
                .and_then(|path| resolve(self.root, path));
            target.unwrap_or(member)
        });
        let unions = resolved
            .chain([schema])
            .flat_map(|member| [&member["anyOf"], &member["oneOf"]]);
        let widths = unions
            .filter_map(Value::as_array)
            .map(|variants| variants.len().max(1) as u64);
        widths.fold(1, u64::saturating_mul)
    }
}

/// Returns whether some engines resolve the references inside `schema` relative to it.
fn has_base_uri(schema: &Value) -> bool {
    let ids = [&schema["$id"], &schema["id"]];
    ids.into_iter()
        .filter_map(Value::as_str)
        .any(|id| !id.starts_with('#'))
}

fn has_reference(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_reference),
        Value::Object(members) => value["$ref"].is_string() || members.values().any(has_reference),
        _ => false,
    }
}

/// Engines also accept a count that is written as a decimal number.
fn count(schema: &Value, keyword: &str) -> Option<u64> {
    schema[keyword].as_f64().map(|count| count as u64)
}

fn member_names(value: &Value) -> impl Iterator<Item = &str> {
    value
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, _)| name.as_str())
}

fn subschemas<'a>(keyword: &str, value: &'a Value) -> Vec<&'a Value> {
    match (keyword, value) {
        ("const" | "enum" | "default" | "examples" | "required" | "type", _) => Vec::new(),
        (
            "properties" | "patternProperties" | "dependencies" | "dependentSchemas" | "$defs"
            | "definitions",
            Value::Object(members),
        ) => members.values().collect(),
        (_, Value::Array(items)) => items.iter().collect(),
        (_, Value::Object(_)) => vec![value],
        _ => Vec::new(),
    }
}

/// A limit on the number of properties needs a copy of the transitions for each number.
fn count_transitions(schema: &Value) -> u64 {
    let required = required(schema);
    let names = || member_names(&schema["properties"]);
    let optional = names().filter(|name| !required.contains(name)).count() as u64;

    let bounds = ["minProperties", "maxProperties"].map(|keyword| count(schema, keyword));
    let bound = bounds.into_iter().flatten().max().unwrap_or(0);
    let copies = bound.min(names().count() as u64).max(1);

    let prefix_items = schema["prefixItems"].as_array().map_or(0, Vec::len) as u64;
    optional * optional * copies + prefix_items * prefix_items
}
