//! Storage for the Responses API.
//!
//! A response is an append-only `log`. Gateways read and write logs through [`ResponseLogs`], whose
//! implementation keeps a copy in the [`ResponseTable`]s of two gateways. Its final state is decided
//! by [`consensus`].

pub mod consensus;
mod database;
mod handle;
mod id;
mod log;
mod request;
mod shared_items;
mod table;

pub use database::DatabaseError;
pub(crate) use handle::{LogHandle, LogReader, LogWriter};
pub use id::ResponseId;
pub use log::{Head, Page, Position, Writer};
pub(crate) use log::{Section, Selection};
pub use request::{LogError, LogRead, LogWrite, ResponseLogs};
pub(crate) use table::Orphan;
pub use table::{Batch, ResponseTable, Retention, WriteError};

#[cfg(test)]
pub(crate) mod tests;
