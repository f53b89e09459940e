//! The client's names for the fields of a typed request that was parsed from another API.

use crate::error::RequestError;

/// Pairs of a Chat Completions field path and the path that it was translated from.
#[derive(Default)]
pub(crate) struct FieldPaths(Vec<(String, String)>);

impl FieldPaths {
    pub(crate) fn insert(&mut self, chat_path: impl Into<String>, client_path: impl Into<String>) {
        self.0.push((chat_path.into(), client_path.into()));
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let lengths = self
            .0
            .iter()
            .map(|(chat, client)| chat.len() + client.len());
        size_of_val(self.0.as_slice()) + lengths.sum::<usize>()
    }

    /// Makes `error` name the field that the client sent.
    pub(crate) fn attribute(&self, error: RequestError) -> RequestError {
        match error.param().and_then(|param| self.client_path(param)) {
            Some(param) => RequestError::Renamed {
                error: Box::new(error),
                param,
            },
            None => error,
        }
    }

    /// Maps `param` by longest prefix match. The last of equal paths applies.
    fn client_path(&self, param: &str) -> Option<String> {
        let matches = self.0.iter().rev().filter_map(|(chat, client)| {
            let rest = param.strip_prefix(chat.as_str())?;
            (rest.is_empty() || rest.starts_with(['.', '['])).then_some((client, rest))
        });
        let (client, rest) = matches.min_by_key(|(_, rest)| rest.len())?;
        // Messages are restructured, so a path inside one has no counterpart.
        let rest = if param.starts_with("messages") {
            ""
        } else {
            rest
        };
        Some(format!("{client}{rest}"))
    }
}
