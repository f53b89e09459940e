//! Implements `add_generation_prompt` and `continue_final_message`.
//!
//! Templates cannot leave a message open. As in `transformers`, a marker is appended to the final
//! message, and the rendered text is cut at the marker.

use serde_json::Value;

use super::PromptError;

/// The trailing space reveals whether the template trims messages.
const MARKER: &str = "STARLING_END_OF_FINAL_MESSAGE ";

/// How a rendered conversation ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PromptEnd {
    /// With the header of a new assistant message.
    #[default]
    GenerationPrompt,
    /// After the final message.
    ClosedMessage,
    /// Inside the final message, which the model continues.
    OpenMessage,
}

impl PromptEnd {
    /// Prepares normalized messages for [`Self::cut`]. Returns the length in bytes of an open
    /// message, unless it is empty.
    pub(super) fn mark(self, messages: &mut [Value]) -> Option<usize> {
        let message = messages.last_mut().filter(|_| self == Self::OpenMessage)?;
        let content = message["content"].as_str().unwrap_or_default();
        let length = content.len();
        message["content"] = [content, MARKER].concat().into();
        (length > 0).then_some(length)
    }

    /// Removes the text that the template wrote after an open message.
    pub(super) fn cut(self, mut rendered: String) -> Result<String, PromptError> {
        if self != Self::OpenMessage {
            return Ok(rendered);
        }
        let Some(mut end) = rendered.rfind(MARKER.trim_end()) else {
            let reason = "the final message is not rendered; remove `continue_final_message`";
            return Err(PromptError::Rejected(reason.to_owned()));
        };
        if !rendered[end..].starts_with(MARKER) {
            end = rendered[..end].trim_end().len();
        }
        rendered.truncate(end);
        Ok(rendered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_message_keeps_trailing_space_unless_the_template_trims() {
        let cut = |marker: &str| PromptEnd::OpenMessage.cut(format!("<s>Once {marker}</s>"));
        assert_eq!(cut(MARKER), Ok("<s>Once ".to_owned()));
        assert_eq!(cut(MARKER.trim_end()), Ok("<s>Once".to_owned()));
        assert!(cut("").is_err());
    }
}
