//! Images, audio and video in requests.

pub(crate) mod cache;
pub(crate) mod expansion;
pub(crate) mod parts;
