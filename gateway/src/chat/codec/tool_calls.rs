//! Checks the tool calls that an engine has parsed. Engines pass on calls of undeclared tools, and
//! finish with `tool_calls` whatever the arguments are.

use std::sync::OnceLock;

use bytes::Bytes;
use serde::Deserialize;
use starling_protocol::pass_through::ToolCallChunk;

use crate::chat::parse::output::delta::{ChoiceDelta, are_arguments_whole};
use crate::chat::parse::tool_parsers::find_tool;
use crate::metrics::fallback::Fallback;

/// The function names in a request. The body is parsed at the first call.
#[derive(Debug)]
pub(super) struct DeclaredTools {
    body: Bytes,
    names: OnceLock<Vec<String>>,
}

impl DeclaredTools {
    pub(super) fn new(body: Bytes) -> Self {
        Self {
            body,
            names: OnceLock::new(),
        }
    }

    /// Returns the declared name that `name` stands for.
    fn resolve(&self, name: &str) -> Option<&str> {
        #[derive(Deserialize)]
        struct Body {
            tools: Vec<Tool>,
        }
        #[derive(Deserialize)]
        struct Tool {
            function: Option<Function>,
        }
        #[derive(Deserialize)]
        struct Function {
            name: String,
        }

        let names = self.names.get_or_init(|| {
            let tools = serde_json::from_slice(&self.body).map(|body: Body| body.tools);
            let functions = tools.into_iter().flatten().filter_map(|tool| tool.function);
            functions.map(|function| function.name).collect()
        });
        find_tool(names.iter().map(String::as_str), name)
    }
}

/// The calls of one choice.
#[derive(Debug, Clone, Default)]
pub(super) struct ToolCallChecker {
    /// The client's index for each of the engine's calls, or `None` if the call became content.
    indices: Vec<Option<u32>>,
    /// The arguments so far, by the client's index.
    arguments: Vec<String>,
}

impl ToolCallChecker {
    /// Appends `chunk` to the calls of `out`, or to its content if the tool is not declared.
    pub(super) fn push(
        &mut self,
        chunk: ToolCallChunk,
        tools: &DeclaredTools,
        out: &mut ChoiceDelta,
    ) {
        let declared = chunk.name.as_deref().and_then(|name| tools.resolve(name));
        match &chunk.name {
            Some(_) if declared.is_some() => {
                self.indices.push(Some(self.arguments.len() as u32));
                self.arguments.push(String::new());
            }
            Some(name) => {
                Fallback::ToolUndeclared.record();
                self.indices.push(None);
                out.text.extend(["\n", name, " "]);
            }
            None => {}
        }

        let Some(index) = self.indices.get(chunk.index as usize).copied().flatten() else {
            return out.text.push_str(&chunk.arguments);
        };
        self.arguments[index as usize].push_str(&chunk.arguments);
        out.tool_calls.push(ToolCallChunk {
            index,
            id: chunk.id,
            name: declared.map(str::to_owned),
            arguments: chunk.arguments,
        });
    }

    /// Returns the arguments of each call so far.
    pub(super) fn arguments(&self) -> impl ExactSizeIterator<Item = &str> {
        self.arguments.iter().map(String::as_str)
    }
}

/// Completes missing arguments with `{}`, and returns whether there were calls and all are valid.
/// `is_cut` means that a limit or a stop string has ended the output, perhaps within the last call.
pub(super) fn finish_calls<'a>(
    calls: impl ExactSizeIterator<Item = &'a str>,
    is_cut: bool,
    out: &mut ChoiceDelta,
) -> bool {
    let num_calls = calls.len();
    let mut are_valid = num_calls > 0;

    for (index, arguments) in calls.enumerate() {
        if is_cut && index + 1 == num_calls {
            // Some parsers close the brackets of a cut call.
            are_valid = false;
        } else if arguments.trim().is_empty() {
            out.tool_calls.push(ToolCallChunk {
                index: index as u32,
                id: None,
                name: None,
                arguments: "{}".to_owned(),
            });
        } else if !are_arguments_whole(arguments) {
            Fallback::ToolCallMalformed.record();
            out.has_malformed_call = true;
            are_valid = false;
        }
    }
    are_valid
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the content, each call's index and arguments, and whether the calls are valid.
    fn check(calls: &[(&str, &[&str])]) -> (String, Vec<(u32, String)>, bool) {
        let body = r#"{"tools": [{"type": "function", "function": {"name": "read"}}]}"#;
        let tools = DeclaredTools::new(body.into());
        let mut checker = ToolCallChecker::default();
        let mut out = ChoiceDelta::default();

        for (index, (name, fragments)) in (0..).zip(calls) {
            for (position, fragment) in fragments.iter().enumerate() {
                let chunk = ToolCallChunk {
                    index,
                    id: None,
                    name: (position == 0).then(|| name.to_string()),
                    arguments: fragment.to_string(),
                };
                checker.push(chunk, &tools, &mut out);
            }
        }
        let are_valid = finish_calls(checker.arguments(), false, &mut out);

        let by_call = out.tool_calls.chunk_by(|a, b| a.index == b.index);
        let join = |deltas: &[ToolCallChunk]| {
            let fragments = deltas.iter().map(|delta| delta.arguments.as_str());
            (deltas[0].index, fragments.collect())
        };
        (out.text.clone(), by_call.map(join).collect(), are_valid)
    }

    #[test]
    fn call_of_an_undeclared_tool_becomes_content_and_leaves_no_gap() {
        let (text, calls, are_valid) =
            check(&[("NAME", &["{", "}"]), ("read", &["{\"a\"", ":1}"])]);

        assert_eq!(text, "\nNAME {}");
        assert_eq!(calls, [(0, "{\"a\":1}".to_owned())]);
        assert!(are_valid);
        assert!(!check(&[("NAME", &["{}"])]).2);
    }

    #[test]
    fn arguments_must_be_an_object() {
        for arguments in ["{\"a\": \"b", "[]", "{}{}", "null"] {
            assert!(!check(&[("read", &["{}"]), ("read", &[arguments])]).2);
        }

        let (_, calls, are_valid) = check(&[("read", &[""])]);
        assert_eq!((calls, are_valid), (vec![(0, "{}".to_owned())], true));
    }
}
