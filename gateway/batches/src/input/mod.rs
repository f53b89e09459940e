//! Reads the input file of a batch, without holding it in memory.
//!
//! `lines` splits the bytes into lines, `request` parses one, and `plan` checks all and orders them.

pub(crate) mod lines;
pub(crate) mod plan;
pub(crate) mod request;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use lines::{Line, LineSplitter};
use starling_platform::thread::spawn_blocking;
use starling_sdk::{StateStore, StoreError};

use crate::content::Content;

#[derive(Debug, Clone)]
pub(crate) struct Input {
    pub(crate) store: StateStore,
    pub(crate) content: Content,
    pub(crate) max_line_bytes: usize,
}

impl Input {
    /// For a file that has been found valid. This host's limit may be lower than that one's, and the
    /// route then refuses only the long lines.
    pub(crate) fn without_limit(&self) -> Self {
        Self {
            max_line_bytes: usize::MAX,
            ..self.clone()
        }
    }

    /// Passes each line to `visit`, until that breaks. The work runs on a blocking thread, because a
    /// chunk takes longer to parse than a stream may wait for its next token.
    pub(crate) async fn fold<S: Send + 'static>(
        &self,
        mut state: S,
        visit: fn(&mut S, Line<'_>) -> ControlFlow<()>,
    ) -> Result<S, StoreError> {
        let mut splitter = LineSplitter::new(self.max_line_bytes);
        let num_chunks = self.content.num_chunks();
        for index in 0..num_chunks {
            let chunk = self.content.read(&self.store, index).await?;
            let splitting = spawn_blocking(move || {
                let is_last = index + 1 == num_chunks;
                let flow = splitter.push(&chunk, is_last, |line| visit(&mut state, line));
                (splitter, state, flow)
            });

            let flow;
            (splitter, state, flow) = splitting.await.map_err(std::io::Error::other)?;
            if flow.is_break() {
                break;
            }
        }
        Ok(state)
    }
}
