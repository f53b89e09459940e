//! Maps a requested reasoning effort to one that the chat template accepts.

use serde_json::{Value as Json, json};

use super::Conversation;
use super::chat_template::ChatTemplate;
use crate::metrics::fallback::Fallback;

/// The values of `reasoning_effort`, in ascending order.
pub const REASONING_EFFORTS: [&str; 7] =
    ["none", "minimal", "low", "medium", "high", "xhigh", "max"];
const VARIABLE: &str = "reasoning_effort";

/// The efforts on which a chat template raises an error. The default is none of them.
#[derive(Debug, Clone, Copy, Default)]
pub struct EffortMapping {
    is_rejected: [bool; REASONING_EFFORTS.len()],
}

impl EffortMapping {
    pub(super) fn probe(template: &ChatTemplate) -> Self {
        let renders = |effort: Option<&str>| {
            let mut conversation = Conversation {
                messages: vec![json!({"role": "user", "content": "text"})],
                template_kwargs: json!({"enable_thinking": true, "thinking": true}),
                ..Conversation::default()
            };
            if let Some(effort) = effort {
                conversation.template_kwargs[VARIABLE] = effort.into();
            }
            template.render_probe(&conversation).is_ok()
        };

        if !renders(None) {
            return Self::default();
        }
        Self {
            is_rejected: REASONING_EFFORTS.map(|effort| !renders(Some(effort))),
        }
    }

    /// Replaces a rejected effort in the template variables `kwargs` with the nearest accepted one,
    /// preferring the higher. `none` maps only to the template's default, and nothing maps to it.
    pub fn apply(self, kwargs: &mut Json) {
        let effort = kwargs[VARIABLE].as_str();
        let requested = REASONING_EFFORTS
            .iter()
            .position(|known| Some(*known) == effort);
        let Some(requested) = requested.filter(|level| self.is_rejected[*level]) else {
            return;
        };
        Fallback::ReasoningEffortMapped.record();

        let nearest = (1..REASONING_EFFORTS.len())
            .rev()
            .filter(|level| requested > 0 && !self.is_rejected[*level])
            .min_by_key(|level| level.abs_diff(requested));
        if let Some(level) = nearest {
            kwargs[VARIABLE] = REASONING_EFFORTS[level].into();
        } else if let Some(variables) = kwargs.as_object_mut() {
            variables.shift_remove(VARIABLE);
        }
    }
}
