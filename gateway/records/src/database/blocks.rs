//! Stores, expires and searches blocks of request records.

use jiff::Timestamp;
use rusqlite::{Connection, OptionalExtension, Row, params};

use super::{Database, RecordsError};
use crate::block::{self, BlockIndex, SealedBlock};
use crate::filter::{FoundRequests, MAX_FOUND_REQUESTS, RequestFilter};

/// Keeps a search to about a second, also if every block has each of the filter's terms and no record
/// has them all.
const MAX_DECODED_RECORDS: usize = 500_000;

/// What a row takes besides its terms and records.
const ROW_BYTES: u64 = 64;

pub(super) fn total_bytes(connection: &Connection) -> rusqlite::Result<u64> {
    let query = "SELECT total(length(terms) + length(records) + ?) FROM blocks";
    connection.query_row(query, [ROW_BYTES as i64], |row| {
        Ok(row.get::<_, f64>(0)? as u64)
    })
}

/// Returns the size of the new row.
pub(super) fn insert(
    connection: &Connection,
    block: &SealedBlock,
    now: Timestamp,
) -> rusqlite::Result<u64> {
    let index = block.index();
    let insert = "INSERT INTO blocks VALUES (NULL, ?, ?, ?, ?, ?, ?, ?)";
    connection.prepare_cached(insert)?.execute(params![
        now.as_microsecond(),
        index.first_arrival.as_microsecond(),
        index.last_arrival.as_microsecond(),
        index.max_duration_ms,
        index.max_ttft_ms,
        index.terms,
        block.compressed,
    ])?;
    Ok((index.terms.len() + block.compressed.len()) as u64 + ROW_BYTES)
}

impl Database {
    /// Removes the blocks that were written before `cutoff`, and then the oldest ones beyond
    /// `max_bytes`. Returns whether there were any of the latter.
    pub(crate) fn expire(
        &mut self,
        cutoff: Timestamp,
        max_bytes: u64,
    ) -> Result<bool, RecordsError> {
        let mut kept_bytes = self.block_bytes;
        let mut last_removed = None;
        let mut is_evicting = false;

        let query =
            "SELECT key, written_at, length(terms) + length(records) FROM blocks ORDER BY key";
        let mut query = self.connection.prepare_cached(query)?;
        let mut rows = query.query([])?;
        while let Some(row) = rows.next()? {
            let has_expired = read_time(row, 1)? < cutoff;
            if !has_expired && kept_bytes <= max_bytes {
                break;
            }
            is_evicting |= !has_expired;
            last_removed = Some(row.get::<_, i64>(0)?);
            let bytes = row.get::<_, i64>(2)?.cast_unsigned() + ROW_BYTES;
            kept_bytes = kept_bytes.saturating_sub(bytes);
        }
        drop(rows);

        if let Some(key) = last_removed {
            let delete = "DELETE FROM blocks WHERE key <= ?";
            self.connection.prepare_cached(delete)?.execute([key])?;
            self.block_bytes = kept_bytes;
        }
        Ok(is_evicting)
    }

    /// Adds the stored matches to `found`.
    pub(crate) fn search(
        &self,
        filter: &RequestFilter,
        found: &mut FoundRequests,
    ) -> Result<(), RecordsError> {
        let oldest = "SELECT first_arrival FROM blocks ORDER BY key LIMIT 1";
        let oldest = self
            .connection
            .query_row(oldest, [], |row| read_time(row, 0));
        found.kept_since = oldest.optional()?;

        let limit = filter.limit.min(MAX_FOUND_REQUESTS) as usize;
        let may_match = filter.block_test();
        let mut num_decoded = 0;
        let mut contents =
            (self.connection).prepare_cached("SELECT records FROM blocks WHERE key = ?")?;
        let mut indexes = self.connection.prepare_cached(
            "SELECT key, written_at, first_arrival, last_arrival, max_duration_ms, max_ttft_ms, terms
             FROM blocks ORDER BY key DESC",
        )?;

        let mut rows = indexes.query([])?;
        while let Some(row) = rows.next()? {
            // The requests of this block and of all earlier ones arrived before it was written.
            let written_at = read_time(row, 1)?;
            let last_wanted = found.records.get(limit.saturating_sub(1));
            let earliest = last_wanted.map(|last| last.arrived_at).or(filter.since);
            if earliest.is_some_and(|earliest| written_at < earliest) {
                break;
            }
            if !may_match(&read_index(row)?) {
                continue;
            }
            if num_decoded >= MAX_DECODED_RECORDS {
                found.unsearched_until = Some(written_at);
                break;
            }

            let key: i64 = row.get(0)?;
            let compressed: Vec<u8> = contents.query_row([key], |row| row.get(0))?;
            let records = block::decode(&compressed)?;
            num_decoded += records.len();
            found.add(records.into_iter().filter(|it| filter.matches(it)), limit);
        }
        Ok(())
    }
}

fn read_index<'a>(row: &'a Row<'_>) -> rusqlite::Result<BlockIndex<'a>> {
    Ok(BlockIndex {
        first_arrival: read_time(row, 2)?,
        last_arrival: read_time(row, 3)?,
        max_duration_ms: row.get(4)?,
        max_ttft_ms: row.get(5)?,
        terms: row.get_ref(6)?.as_blob()?,
    })
}

fn read_time(row: &Row<'_>, column: usize) -> rusqlite::Result<Timestamp> {
    let micros = row.get(column)?;
    Timestamp::from_microsecond(micros)
        .map_err(|_| rusqlite::Error::IntegralValueOutOfRange(column, micros))
}
