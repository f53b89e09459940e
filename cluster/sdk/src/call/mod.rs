//! What both ends of a call share: its context, the encoding of its messages and its typed streams.

pub(super) mod codec;
pub(super) mod context;
pub(super) mod typed_stream;
