//! One tool call parser per model family, or per syntax that several families share.
//! [`ToolFormat`](super::ToolFormat) maps each format's name to its parser.

pub(crate) mod deepseek;
pub(crate) mod dynamo;
pub(crate) mod gemma;
pub(crate) mod glm;
pub(crate) mod harmony;
pub(crate) mod hermes;
pub(crate) mod json_list;
pub(crate) mod llama;
pub(crate) mod minimax_m3;
pub(crate) mod mistral;
pub(crate) mod pythonic;
pub(crate) mod xml;
