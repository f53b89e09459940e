//! All that turns text into tokens and back: what a gateway needs of a model it holds no weights of.

use serde::Deserialize;
use serde::Serialize;
use serde_json::Value;
use sha2::Digest;
use sha2::Sha256;

/// How answers are to be drawn, as far as somebody says: the makers of a model, for whoever asks for nothing else, or a client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Drawing {
    /// 0 to 2.
    pub temperature: Option<f32>,
    /// Above 0, to 1.
    pub top_p: Option<f32>,
    /// 0 keeps all.
    pub top_k: Option<u32>,
    /// 0 to 1.
    pub min_p: Option<f32>,
    /// Above 0, to 2.
    pub repetition_penalty: Option<f32>,
}

impl Drawing {
    /// What `generation_config.json` says. A number that no client could ask for is left out.
    #[must_use]
    pub fn of(generation: &Value) -> Self {
        let number = |key: &str| generation[key].as_f64().map(|number| number as f32);
        let positive = |most: f32| move |number: &f32| *number > 0.0 && *number <= most;
        Self {
            temperature: number("temperature").filter(|number| (0.0..=2.0).contains(number)),
            top_p: number("top_p").filter(positive(1.0)),
            top_k: generation["top_k"].as_u64().and_then(|count| u32::try_from(count).ok()),
            min_p: number("min_p").filter(|number| (0.0..=1.0).contains(number)),
            repetition_penalty: number("repetition_penalty").filter(positive(2.0)),
        }
    }

    /// The same, with what it leaves open as `other` says.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            temperature: self.temperature.or(other.temperature),
            top_p: self.top_p.or(other.top_p),
            top_k: self.top_k.or(other.top_k),
            min_p: self.min_p.or(other.min_p),
            repetition_penalty: self.repetition_penalty.or(other.repetition_penalty),
        }
    }
}

/// A tokenizer, a chat template and the special tokens, self-contained. Named by [`TokenizerBundle::digest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TokenizerBundle {
    /// A Hugging Face `tokenizer.json`.
    pub tokenizer_json: String,
    /// A Jinja chat template; `None` for base models, whose chat requests are refused.
    pub chat_template: Option<String>,
    /// Text of the begin-of-sequence token, if there is one.
    pub bos_token: Option<String>,
    /// Text of the end-of-sequence token, if there is one.
    pub eos_token: Option<String>,
    /// Put the begin-of-sequence token before a raw completion prompt.
    pub add_bos: bool,
    /// How the model's makers want answers to be drawn.
    #[serde(default)]
    pub drawing: Drawing,
}

impl TokenizerBundle {
    /// sha256 over all fields, hex.
    #[must_use]
    pub fn digest(&self) -> String {
        let mut hasher = Sha256::new();
        let option = |text: &Option<String>| text.clone().map_or_else(|| "-".to_owned(), |t| format!("+{t}"));
        let parts =
            [&self.tokenizer_json, &option(&self.chat_template), &option(&self.bos_token), &option(&self.eos_token)];
        for part in parts {
            hasher.update((part.len() as u64).to_le_bytes());
            hasher.update(part.as_bytes());
        }
        hasher.update([u8::from(self.add_bos)]);
        if self.drawing != Drawing::default() {
            hasher.update(format!("{:?}", self.drawing));
        }
        hasher.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn makers_of_a_model_say_how_to_draw_and_clients_go_before_them() {
        let makers =
            Drawing::of(&json!({"temperature": 0.6, "top_k": 20, "top_p": 0.95, "min_p": 7, "eos_token_id": 2}));
        let said = Drawing { temperature: Some(0.6), top_p: Some(0.95), top_k: Some(20), ..Drawing::default() };
        assert_eq!(makers, said);
        let client = Drawing { temperature: Some(0.0), min_p: Some(0.1), ..Drawing::default() };
        assert_eq!(client.or(makers), Drawing { temperature: Some(0.0), min_p: Some(0.1), ..said });
        assert_eq!(Drawing::of(&Value::Null), Drawing::default());
    }
}
