//! Stores, merges and adds up [usage](crate::usage).

use std::collections::HashMap;
use std::sync::LazyLock;

use itertools::Itertools;
use jiff::civil::Date;
use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension, Row, ToSql, params};
use starling_platform::disk;
use strum::VariantArray;

use super::{Database, RecordsError};
use crate::usage::{
    Dimension, MAX_USAGE_ROWS, SourceVersion, TokenTotal, UsageChange, UsageCounts, UsageKey,
    UsageQuery, UsageRow,
};

/// Adds to a row of this gateway's own source.
static ADD: LazyLock<String> = LazyLock::new(|| upsert(|name| format!("{name} + excluded.{name}")));
/// Replaces a row of another source, if the new one is later.
static REPLACE: LazyLock<String> = LazyLock::new(|| upsert(|name| format!("excluded.{name}")));

fn upsert(new_value: fn(&str) -> String) -> String {
    let counts = UsageCounts::COLUMNS.map(|name| format!("{name} = {}", new_value(name)));
    format!(
        "INSERT INTO usage VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
         ON CONFLICT DO UPDATE SET version = excluded.version, {} WHERE excluded.version > version",
        counts.join(", ")
    )
}

pub(super) fn add(
    connection: &Connection,
    source: i64,
    usage: &[(UsageKey, UsageCounts)],
) -> rusqlite::Result<()> {
    let query = "SELECT version FROM sources WHERE source = ?";
    let mut query = connection.prepare_cached(query)?;
    let latest: Option<i64> = query.query_row([source], |row| row.get(0)).optional()?;

    for (version, (key, counts)) in (latest.unwrap_or(0) + 1..).zip(usage) {
        write_row(
            connection,
            &ADD,
            SourceVersion { source, version },
            key,
            counts,
        )?;
    }
    Ok(())
}

fn write_row(
    connection: &Connection,
    statement: &str,
    at: SourceVersion,
    key: &UsageKey,
    counts: &UsageCounts,
) -> rusqlite::Result<()> {
    let day = key.day.to_string();
    let counts = counts.0.map(u64::cast_signed);
    let names = params![day, key.tenant, key.key, key.model, at.source, at.version];
    let values = counts.iter().map(|count| count as &dyn ToSql);
    let values = Vec::from_iter(names.iter().copied().chain(values));
    connection.prepare_cached(statement)?.execute(&*values)?;

    let advance =
        "INSERT INTO sources VALUES (?1, ?2) ON CONFLICT DO UPDATE SET version = max(version, ?2)";
    connection
        .prepare_cached(advance)?
        .execute([at.source, at.version])?;
    Ok(())
}

impl Database {
    /// Returns the last change of each source.
    pub(crate) fn usage_versions(&self) -> Result<Vec<SourceVersion>, RecordsError> {
        let query = "SELECT source, version FROM sources";
        let mut query = self.connection.prepare_cached(query)?;
        let versions = query.query_map([], |row| {
            Ok(SourceVersion {
                source: row.get(0)?,
                version: row.get(1)?,
            })
        })?;
        Ok(versions.try_collect()?)
    }

    /// Returns up to `limit` rows that a copy with the versions `known` lacks. Each source's rows are
    /// in the order of their versions, so that a copy that takes them misses no earlier one.
    pub(crate) fn usage_changes(
        &self,
        known: &[SourceVersion],
        limit: usize,
    ) -> Result<Vec<UsageChange>, RecordsError> {
        let known = HashMap::<_, _>::from_iter(known.iter().map(|at| (at.source, at.version)));
        let query = "SELECT * FROM usage WHERE source = ? AND version > ? ORDER BY version";
        let mut query = self.connection.prepare_cached(query)?;

        let mut changes = Vec::new();
        for SourceVersion { source, version } in self.usage_versions()? {
            let after = known.get(&source).copied().unwrap_or(0);
            if after >= version {
                continue;
            }
            let rows = query.query_map([source, after], read_change)?;
            for change in rows.take(limit - changes.len()) {
                changes.push(change?);
            }
        }
        Ok(changes)
    }

    pub(crate) fn merge_usage(&mut self, changes: &[UsageChange]) -> Result<(), RecordsError> {
        disk::check_write(&self.file)?;
        let transaction = self.connection.transaction()?;
        for change in changes {
            write_row(
                &transaction,
                &REPLACE,
                change.at,
                &change.key,
                &change.counts,
            )?;
        }
        Ok(transaction.commit()?)
    }

    /// Returns the rows sorted by day, tenant, key and model.
    pub(crate) fn usage(&self, query: &UsageQuery) -> Result<Vec<UsageRow>, RecordsError> {
        let column = |dimension: &Dimension| match query.by.contains(dimension) {
            true => dimension.to_string(),
            false => "NULL".to_owned(),
        };
        let groups = Dimension::VARIANTS.iter().map(column).join(", ");
        let sums = UsageCounts::COLUMNS.map(|name| format!("sum({name})"));
        let mut statement = self.connection.prepare(&format!(
            "SELECT {groups}, {} FROM usage
             WHERE day BETWEEN ?1 AND ?2
               AND tenant = coalesce(?3, tenant) AND key = coalesce(?4, key) AND model = coalesce(?5, model)
             GROUP BY 1, 2, 3, 4 ORDER BY 1, 2, 3, 4",
            sums.join(", ")
        ))?;

        let [since, until] = [query.since, query.until].map(|day| day.to_string());
        let values = params![since, until, query.tenant, query.key, query.model];
        let rows = statement.query_map(values, read_row)?;
        let rows: Vec<_> = rows.take(MAX_USAGE_ROWS + 1).try_collect()?;
        if rows.len() > MAX_USAGE_ROWS {
            return Err(RecordsError::TooManyRows);
        }
        Ok(rows)
    }
}

fn read_change(row: &Row<'_>) -> rusqlite::Result<UsageChange> {
    Ok(UsageChange {
        key: UsageKey {
            day: parse_day(row.get(0)?)?,
            tenant: row.get(1)?,
            key: row.get(2)?,
            model: row.get(3)?,
        },
        at: SourceVersion {
            source: row.get(4)?,
            version: row.get(5)?,
        },
        counts: read_counts(row, 6)?,
    })
}

fn read_row(row: &Row<'_>) -> rusqlite::Result<UsageRow> {
    let [
        requests,
        failed,
        prompt,
        no_prompt,
        cached,
        no_cached,
        output,
        no_output,
    ] = read_counts(row, 4)?.0;
    Ok(UsageRow {
        day: row
            .get::<_, Option<String>>(0)?
            .map(parse_day)
            .transpose()?,
        tenant: row.get(1)?,
        key: row.get(2)?,
        model: row.get(3)?,
        requests,
        failed,
        prompt_tokens: TokenTotal::new(prompt, no_prompt),
        cached_tokens: TokenTotal::new(cached, no_cached),
        output_tokens: TokenTotal::new(output, no_output),
    })
}

fn read_counts(row: &Row<'_>, first_column: usize) -> rusqlite::Result<UsageCounts> {
    let mut counts = UsageCounts::default();
    for (column, count) in (first_column..).zip(&mut counts.0) {
        *count = row.get::<_, i64>(column)?.cast_unsigned();
    }
    Ok(counts)
}

fn parse_day(text: String) -> rusqlite::Result<Date> {
    let damaged = |error| rusqlite::Error::FromSqlConversionFailure(0, Type::Text, Box::new(error));
    text.parse::<Date>().map_err(damaged)
}
