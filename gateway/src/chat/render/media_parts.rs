//! Keeps media parts in place while messages are adapted to a chat template, which works on text.

use serde_json::{Value as Json, json};

use super::PromptError;

/// Unicode noncharacters: one encloses a media part, and one precedes its index.
const SEPARATOR: char = '\u{fdd0}';
const MEDIA_PREFIX: char = '\u{fdd1}';

/// The media parts of a conversation whose contents are temporarily strings.
#[derive(Debug, Default)]
pub(super) struct MediaParts(Vec<Json>);

impl MediaParts {
    /// Replaces each list of parts with a string. Fails if a part still holds its media.
    pub(super) fn flatten(messages: &mut [Json]) -> Result<Self, PromptError> {
        let mut media = Vec::new();
        for message in messages {
            let Some(parts) = message["content"].as_array() else {
                continue;
            };

            let mut flat = String::new();
            for part in parts {
                match (part["type"].as_str(), part["text"].as_str()) {
                    (Some("text"), Some(text)) => flat.push_str(text),
                    (Some("image" | "audio" | "video"), _) => {
                        flat.push(SEPARATOR);
                        flat.extend([format!("{MEDIA_PREFIX}{}{SEPARATOR}", media.len())]);
                        media.push(part.clone());
                    }
                    _ => return Err(PromptError::Media),
                }
            }
            message["content"] = flat.into();
        }
        Ok(Self(media))
    }

    /// Turns the strings back into lists. Fails unless every media part is there once and in order,
    /// because engines match media to placeholders by order.
    pub(super) fn restore(self, messages: &mut [Json]) -> Result<(), PromptError> {
        if self.0.is_empty() {
            return Ok(());
        }

        let mut media = self.0.into_iter().enumerate();
        let mut to_part = |piece: &str| match piece.strip_prefix(MEDIA_PREFIX) {
            None => Ok(json!({"type": "text", "text": piece})),
            Some(number) => match media.next() {
                Some((index, part)) if number.parse() == Ok(index) => Ok(part),
                _ => Err(PromptError::Media),
            },
        };
        for message in messages {
            if let Some(flat) = message["content"].as_str()
                && flat.contains(MEDIA_PREFIX)
            {
                // A separator in a client's text would split a special token, which evades escaping.
                let mut enclosed = flat.split(SEPARATOR).skip(1).step_by(2);
                if !enclosed.all(|piece| piece.starts_with(MEDIA_PREFIX)) {
                    return Err(PromptError::Media);
                }

                let pieces = flat.split(SEPARATOR).filter(|piece| !piece.is_empty());
                message["content"] = pieces.map(&mut to_part).collect::<Result<_, _>>()?;
            }
        }
        media.next().map_or(Ok(()), |_| Err(PromptError::Media))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(change: fn(&mut Vec<Json>)) -> Result<bool, PromptError> {
        let text = json!({"type": "text", "text": "a"});
        let original = vec![json!({"content": [text, {"type": "image"}, text]}); 2];
        let mut messages = original.clone();

        let parts = MediaParts::flatten(&mut messages)?;
        change(&mut messages);
        parts.restore(&mut messages)?;
        Ok(messages == original)
    }

    #[test]
    fn media_that_is_reordered_or_dropped_is_left_to_the_engine() {
        assert_eq!(round_trip(|_| {}), Ok(true));
        assert_eq!(round_trip(|all| all.reverse()), Err(PromptError::Media));
        assert_eq!(round_trip(|all| all.truncate(1)), Err(PromptError::Media));
    }
}
