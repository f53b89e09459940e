//! Table output: with borders on a terminal, as plain columns otherwise.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};

use comfy_table::{ContentArrangement, Table, presets};
use itertools::Itertools;

/// A column's heading, and the function that formats its cell for a row.
pub(super) type Column<T> = (&'static str, fn(&T) -> String);

/// Formats a table with one line for each of `rows`.
pub(super) fn format<T>(columns: &[Column<T>], rows: &[T]) -> String {
    let headings = columns.iter().map(|(heading, _)| *heading).collect_vec();
    let mut table = with_columns(&headings);
    for row in rows {
        table.add_row(columns.iter().map(|(_, cell)| cell(row)).collect_vec());
    }
    render(table)
}

pub(super) fn with_columns(columns: &[&str]) -> Table {
    let mut table = Table::new();
    let is_terminal = std::io::stdout().is_terminal();
    table.load_style(if is_terminal {
        presets::UTF8_HORIZONTAL_ONLY
    } else {
        presets::NOTHING
    });
    table.set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(columns.iter().map(|column| column.to_uppercase()));
    table
}

pub(super) fn print(table: Table) {
    print_line(&render(table));
}

/// Formats the table without trailing whitespace.
pub(super) fn render(mut table: Table) -> String {
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    let mut lines = table.lines().map(|line| line.trim_end().to_owned());
    lines.join("\n")
}

/// Prints to standard output, ignoring write errors such as a pipe closed by `head`.
pub(super) fn print_line(text: &str) {
    writeln!(std::io::stdout().lock(), "{text}").ok();
}

pub(super) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

pub(super) fn text_or_dash(text: &str) -> String {
    or_dash(Some(text).filter(|text| !text.is_empty()))
}

/// Formats labels or status fields as `key=value` pairs, or a dash if there are none.
pub(super) fn labels(labels: &BTreeMap<String, String>) -> String {
    let mut pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
    or_dash((!labels.is_empty()).then(|| pairs.join(" ")))
}

/// Formats seconds using the two largest units: `3d 4h`, `5m 12s`, `8s`.
pub(super) fn format_duration(secs: u64) -> String {
    match secs {
        0..60 => format!("{secs}s"),
        60..3_600 => format!("{}m {}s", secs / 60, secs % 60),
        3_600..86_400 => format!("{}h {}m", secs / 3_600, secs % 3_600 / 60),
        _ => format!("{}d {}h", secs / 86_400, secs % 86_400 / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_show_two_units() {
        assert_eq!(
            [
                format_duration(8),
                format_duration(312),
                format_duration(7_260),
                format_duration(90_000)
            ],
            ["8s", "5m 12s", "2h 1m", "1d 1h"]
        );
    }
}
