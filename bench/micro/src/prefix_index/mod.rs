//! Prefix index benchmark, which replays a recorded operation log.
//!
//! `bench/peers/dynamo-index` includes all modules except `record` and `starling_index` by path, so
//! that the same code times both indexes. Those modules must depend only on `std`.

pub mod command;
pub mod cpu;
pub mod heap;
pub mod operation_log;
pub mod oracle;
pub mod record;
pub mod replay;
pub mod starling_index;
