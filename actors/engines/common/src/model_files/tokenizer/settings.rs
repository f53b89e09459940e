//! Reads the files that accompany a tokenizer: its configuration, special tokens and chat
//! templates.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::Value;

use super::TokenizerError;
use super::builder::{Token, TokenKind};
use crate::error::LoadError;
use crate::model_files::json_file::{read_json, read_optional_json};

/// Bounds the vocabulary that a corrupt token ID can allocate.
const MAX_TOKEN_ID: usize = 1 << 22;

/// The named chat templates that `transformers` selects automatically.
#[derive(Debug)]
pub(super) struct ChatTemplates {
    pub(super) default: Option<String>,
    pub(super) tool_use: Option<String>,
}

#[derive(Debug)]
pub(super) struct TokenizerSettings {
    /// `tokenizer_config.json`.
    pub(super) config: Value,
    /// `added_tokens.json`, which predates the `added_tokens_decoder` setting.
    legacy_added_tokens: Value,
    /// `model_type` in `config.json`.
    pub(super) model_type: String,
    /// Token texts by template variable, such as `bos_token`.
    pub(super) special_tokens: BTreeMap<String, String>,
    pub(super) templates: ChatTemplates,
}

impl TokenizerSettings {
    /// Reads each file from the first of `dirs` that has it.
    pub(super) fn read(dirs: [&Path; 2]) -> Result<Self, LoadError> {
        let read = |name: &str| {
            let path = dirs
                .iter()
                .map(|dir| dir.join(name))
                .find(|path| path.exists());
            path.map_or(Ok(Value::Null), |path| read_json(&path))
        };
        let config = read("tokenizer_config.json")?;

        // The model's token files must not override the configuration of a custom tokenizer.
        let has_own_config = dirs[0].join("tokenizer_config.json").exists();
        let read_tokens = |name: &str| {
            if has_own_config {
                read_optional_json(&dirs[0].join(name))
            } else {
                read(name)
            }
        };
        let token_map = read_tokens("special_tokens_map.json")?;

        // Later entries win. As in `transformers`, the map overrides only an old configuration.
        let mut sources = [&config["extra_special_tokens"], &config, &token_map];
        if config["added_tokens_decoder"].is_object() {
            sources.reverse();
        }
        let special_tokens = sources
            .into_iter()
            .flat_map(entries)
            .filter(|(name, _)| name.ends_with("_token"))
            .filter_map(|(name, token)| Some((name.clone(), token_text(token)?.to_owned())))
            .collect();

        let mut templates = ChatTemplates::read(dirs[0])?;
        if templates.default.is_none() {
            templates = ChatTemplates::read(dirs[1])?;
        }

        Ok(Self {
            legacy_added_tokens: read_tokens("added_tokens.json")?,
            model_type: read("config.json")?["model_type"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            config,
            special_tokens,
            templates,
        })
    }

    /// Adds the configured tokens to a vocabulary that is indexed by token ID.
    pub(super) fn add_tokens(&self, tokens: &mut Vec<Token>) -> Result<(), TokenizerError> {
        let legacy = entries(&self.legacy_added_tokens).filter_map(|(text, id)| {
            Some((id.as_u64()? as usize, Token::new(text, TokenKind::Control)))
        });
        let current = entries(&self.config["added_tokens_decoder"]).filter_map(|(id, entry)| {
            let kind = match entry["special"].as_bool() {
                Some(false) => TokenKind::UserDefined,
                _ => TokenKind::Control,
            };
            let token = Token {
                lstrip: entry["lstrip"] == true,
                rstrip: entry["rstrip"] == true,
                ..Token::new(token_text(entry)?, kind)
            };
            Some((id.parse().ok()?, token))
        });

        for (id, token) in legacy.chain(current) {
            if id > MAX_TOKEN_ID {
                return Err(TokenizerError::AddedToken(id));
            }
            if tokens
                .get(id)
                .is_none_or(|old| old.kind != TokenKind::Unknown)
            {
                token.insert_into(tokens, id);
            }
        }

        Ok(())
    }
}

impl ChatTemplates {
    /// Prefers Jinja files, then the processor's `chat_template.json`, then `tokenizer_config.json`.
    fn read(dir: &Path) -> Result<Self, LoadError> {
        let read_text = |name: &str| {
            let path = dir.join(name);
            let text = path.exists().then(|| fs::read_to_string(&path));
            text.transpose().map_err(LoadError::io(&path))
        };

        let mut templates = Self {
            default: read_text("chat_template.jinja")?,
            tool_use: read_text("additional_chat_templates/tool_use.jinja")?,
        };
        if templates.default.is_some() {
            return Ok(templates);
        }

        let processor = read_optional_json(&dir.join("chat_template.json"))?;
        let tokenizer = read_optional_json(&dir.join("tokenizer_config.json"))?;
        let processor = &processor["chat_template"];
        let tokenizer = &tokenizer["chat_template"];
        let tokenizer_default = named_template(tokenizer, "default");
        templates.default =
            named_template(processor, "default").or_else(|| tokenizer_default.clone());

        // Like vLLM, use the tokenizer's template for tools, which a processor's usually omits.
        templates.tool_use = templates
            .tool_use
            .or_else(|| named_template(tokenizer, "tool_use"))
            .or(tokenizer_default)
            .filter(|source| Some(source) != templates.default.as_ref());
        Ok(templates)
    }
}

/// Looks up a template in a `chat_template` setting: a string, a list of named templates or a map.
fn named_template(setting: &Value, name: &str) -> Option<String> {
    let template = match setting {
        Value::String(_) if name == "default" => setting,
        Value::Array(entries) => &entries.iter().find(|entry| entry["name"] == name)?["template"],
        _ => &setting[name],
    };
    template.as_str().map(str::to_owned)
}

/// Reads a token, which is either a string or an object with a `content` field.
fn token_text(token: &Value) -> Option<&str> {
    token.as_str().or(token["content"].as_str())
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
