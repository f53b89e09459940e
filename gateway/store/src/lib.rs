//! The store of the Responses API.
//!
//! A response is an append-only `log`, which a gateway reads and writes through a [`LogHandle`].
//! Each gateway keeps its copies in a [`ResponseTable`], in memory and on disk. `replication` keeps
//! every response in the tables of two gateways, and [`consensus`] decides its final state.
//!
//! No log refers to another, but in each table a tenant's logs share their input in a prefix tree.
//! A background response also logs its worker's frames, so that the gateway with the other copy can
//! replay them and continue. Once it has ended, its log keeps only a compressed transcript.
#![forbid(unsafe_code)]

pub mod consensus;
mod handle;
mod id;
mod log;
mod replication;
mod request;
pub mod single_copy;
mod table;
#[cfg(test)]
mod tests;

pub use handle::{LogHandle, LogReader, LogWriter};
pub use id::ResponseId;
pub use log::{Head, Page, Position, Section, Selection, Writer};
pub use replication::ResponseStore;
pub use request::{LogError, LogRead, LogWrite, ResponseLogs};
pub use table::database::DatabaseError;
pub use table::{Batch, Orphan, ResponseTable, Retention, WriteError};
