//! The typed request into which every generation API is parsed.

use serde_json::Value;

use super::revision::{self, Revision};
use super::{ChatRequest, CommonParams, CompletionRequest};

/// A validated request to generate text. Boxed, because it is moved through several futures.
#[derive(Debug, Clone)]
pub(crate) enum GenerationRequest {
    Chat(Box<ChatRequest>),
    Completion(Box<CompletionRequest>),
}

impl GenerationRequest {
    pub(crate) fn params_mut(&mut self) -> &mut CommonParams {
        match self {
            Self::Chat(chat) => &mut chat.params,
            Self::Completion(text) => &mut text.params,
        }
    }

    /// Returns the messages of a chat. A text completion has none.
    pub(crate) fn messages(&self) -> &[Value] {
        match self {
            Self::Chat(chat) => &chat.messages,
            Self::Completion(_) => &[],
        }
    }

    /// Returns the approximate heap usage in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Chat(chat) => chat.heap_bytes(),
            Self::Completion(text) => text.heap_bytes(),
        }
    }

    /// Returns the revisions that the client allows, and that would change the request.
    pub(crate) fn revisions(&self) -> Vec<Revision> {
        match self {
            Self::Chat(chat) => revision::list(chat),
            Self::Completion(_) => Vec::new(),
        }
    }

    /// Applies one of [`Self::revisions`].
    pub(crate) fn revise(&mut self, revision: Revision) {
        if let Self::Chat(chat) = self {
            revision::apply(chat, revision);
        }
    }
}

impl From<ChatRequest> for GenerationRequest {
    fn from(chat: ChatRequest) -> Self {
        Self::Chat(Box::new(chat))
    }
}

impl From<CompletionRequest> for GenerationRequest {
    fn from(text: CompletionRequest) -> Self {
        Self::Completion(Box::new(text))
    }
}
