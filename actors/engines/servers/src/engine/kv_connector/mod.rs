//! Gives a server with a KV connector a [`starling_engine::KvCache`].
//!
//! [`starling_kv_connector`] speaks to the connector and keeps track of the blocks. This folder joins
//! it to the server's requests, and offers the cache only after a [`self_check`].

mod engine;
mod self_check;

pub(crate) use engine::ConnectorEngine;
