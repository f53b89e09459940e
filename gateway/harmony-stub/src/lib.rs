//! Replaces the `openai-harmony` crate, a mandatory dependency of `dynamo-parsers-v2`.
//!
//! The real crate downloads a vocabulary on first use and adds about 90 crates to the build,
//! including an AV1 encoder and a second TLS stack. The gateway parses Harmony itself, using the
//! served model's tokenizer, and never calls it.
//!
//! This stub has only the signatures that `dynamo-parsers-v2` needs to compile. Its types are
//! uninhabited, so no method is reachable. Remove it once that dependency becomes optional.

use std::collections::HashSet;

use anyhow::{Result, bail};

pub mod chat {
    #[derive(Clone, PartialEq)]
    pub enum Role {
        Assistant,
    }
}

pub enum HarmonyEncodingName {
    HarmonyGptOss,
}

pub fn load_harmony_encoding(_: HarmonyEncodingName) -> Result<HarmonyEncoding> {
    bail!("built without openai-harmony")
}

macro_rules! uninhabited {
    ($name:ident { $(fn $method:ident($($argument:ty),*) -> $output:ty;)* }) => {
        #[derive(Clone)]
        pub enum $name {}

        impl $name {
            $(pub fn $method(&self, $(_: $argument),*) -> $output {
                match *self {}
            })*
        }
    };
}

uninhabited!(HarmonyEncoding {
    fn tokenizer() -> &Tokenizer;
    fn stop_tokens() -> Result<HashSet<u32>>;
});

uninhabited!(Tokenizer {
    fn special_tokens() -> HashSet<&str>;
    fn encode(&str, &HashSet<&str>) -> (Vec<u32>, usize);
    fn encode_ordinary(&str) -> Vec<u32>;
    fn decode_bytes(impl IntoIterator) -> Result<Vec<u8>>;
    fn decode_utf8(impl IntoIterator) -> Result<String>;
});

uninhabited!(StreamableParser {
    fn process(u32) -> Result<()>;
    fn current_role() -> Option<chat::Role>;
    fn current_recipient() -> Option<String>;
    fn current_channel() -> Option<String>;
});

impl StreamableParser {
    pub fn new(encoding: HarmonyEncoding, _: Option<chat::Role>) -> Result<Self> {
        match encoding {}
    }
}
