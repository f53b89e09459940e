//! Selects the [codec](starling_protocol::codec) of a chat, and handles what an engine's returns.
//! Performs no I/O.

pub(crate) mod decoder;
pub(crate) mod probes;
pub(crate) mod rendering;
mod replay;
pub(crate) mod selection;
mod tool_calls;
