//! Rewrites errors about a translated request so that they name the fields that the client sent.

use crate::error::ApiError;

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

    /// Renames the field of `error` by longest prefix match. The last of equal paths applies.
    pub(crate) fn rename(&self, error: &mut ApiError) {
        let Some(param) = &mut error.param else {
            return;
        };
        let matches = self.0.iter().rev().filter_map(|(chat, client)| {
            let rest = param.strip_prefix(chat.as_str())?;
            (rest.is_empty() || rest.starts_with(['.', '['])).then_some((client, rest))
        });
        let Some((client, rest)) = matches.min_by_key(|(_, rest)| rest.len()) else {
            return;
        };
        // Messages are restructured, so a path inside one has no counterpart.
        let rest = if param.starts_with("messages") {
            ""
        } else {
            rest
        };
        let renamed = format!("{client}{rest}");
        error.message = error
            .message
            .replace(&format!("`{param}`"), &format!("`{renamed}`"));
        *param = renamed;
    }
}
