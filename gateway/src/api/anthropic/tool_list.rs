//! The tools in effect at the end of a conversation. A chat template takes only one list.

use std::collections::{HashMap, HashSet};

use crate::api::translate::Result;
use crate::chat::validate::field_reader::FieldReader;

/// A request's `tools`, changed by its `tool_addition` and `tool_removal` blocks.
pub(super) struct ToolList {
    definitions: Vec<FieldReader>,
    /// The position of each name in `definitions`.
    positions: HashMap<String, usize>,
    removed: HashSet<String>,
}

impl ToolList {
    pub(super) fn new(definitions: Vec<FieldReader>) -> Self {
        let names = definitions.iter().map(|tool| name(tool).to_owned());
        Self {
            positions: names.zip(0..).collect(),
            definitions,
            removed: HashSet::new(),
        }
    }

    /// Applies a `tool_addition` block. A definition replaces an earlier one of its name. A reference
    /// only undoes a removal, because deferred tools are always in the prompt.
    pub(super) fn add(&mut self, mut block: FieldReader) -> Result {
        let mut tool = block.required("tool", FieldReader::object)?;
        if tool.peek("type") == "tool_reference" {
            self.removed.remove(name(&tool));
            return Ok(());
        }

        let definition = tool.required("definition", FieldReader::object)?;
        self.removed.remove(name(&definition));

        let end = self.definitions.len();
        let position = self.positions.entry(name(&definition).to_owned());
        match self.definitions.get_mut(*position.or_insert(end)) {
            Some(earlier) => *earlier = definition,
            None => self.definitions.push(definition),
        }
        Ok(())
    }

    /// Applies a `tool_removal` block, and returns the tool's name.
    pub(super) fn remove(&mut self, mut block: FieldReader) -> Result<String> {
        let mut tool = block.required("tool", FieldReader::object)?;
        let name = tool.required("name", FieldReader::bounded_string)?;
        self.removed.insert(name.clone());
        Ok(name)
    }

    pub(super) fn into_offered(mut self) -> Vec<FieldReader> {
        self.definitions
            .retain(|tool| !self.removed.contains(name(tool)));
        self.definitions
    }
}

/// The chat parser rejects a tool without a name.
fn name(tool: &FieldReader) -> &str {
    tool.peek("name").as_str().unwrap_or_default()
}
