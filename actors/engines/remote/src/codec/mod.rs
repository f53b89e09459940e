//! Uses a server as the [codec](starling_protocol::codec) of requests that carry token IDs.

pub(crate) mod chat_parser;
mod deferred_parser;
pub(crate) mod qualification;
