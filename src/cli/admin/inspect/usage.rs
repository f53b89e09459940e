//! `starling usage`: reports requests and tokens as a table, CSV or JSON.

use std::io::Write;

use clap::Args;
use itertools::Itertools;
use jiff::civil::Date;
use starling_records::usage::{Dimension, TokenTotal, UsageQuery, UsageRow};
use strum::VariantArray;

use crate::admin::{AdminMessage, SLOW_QUERY_TIMEOUT};
use crate::cli::admin::args::{AdminArgs, print_failures};
use crate::cli::error::CliError;
use crate::cli::table;

const EXAMPLES: &str = "\
Examples:
  starling usage
  starling usage --by tenant,model --since 2027-01-01 --until 2027-01-31
  starling usage --tenant search --by key --csv > usage.csv

Counts the requests that have ended on any gateway, by the day in UTC on which they
arrived. CACHED is the part of the prompt tokens whose prefill a cache saved. A count
that an engine did not report is `unknown`, and a sum that lacks some is marked >=.
Keys appear under the name= that the API keys file gives them.

Exit codes: 0 success, 1 no report, 2 usage error, 3 no node reachable.";

const UNKNOWN: &str = "unknown";

/// Report requests and tokens by day, tenant, key and model.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct UsageArgs {
    /// What to keep apart: any of day, tenant, key and model
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "day,tenant,key,model",
        value_parser = parse_dimension)]
    by: Vec<Dimension>,
    /// The first day, such as 2027-01-01 [default: 29 days before the last]
    #[arg(long, value_name = "DAY", value_parser = parse_day)]
    since: Option<Date>,
    /// The last day [default: today]
    #[arg(long, value_name = "DAY", value_parser = parse_day)]
    until: Option<Date>,
    /// Count only this tenant
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Count only the API keys of this name
    #[arg(long, value_name = "NAME")]
    key: Option<String>,
    /// Count only this served model
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Print CSV for a spreadsheet instead of a table
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

impl UsageArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let query = UsageQuery {
            by: self.by.clone(),
            tenant: self.tenant,
            key: self.key,
            model: self.model,
            ..UsageQuery::between(self.since, self.until, jiff::Timestamp::now())
        };
        if query.since > query.until {
            let UsageQuery { since, until, .. } = query;
            let message =
                format!("--since {since} is after the last day, {until}; set --until later");
            return Err(CliError::Usage(message));
        }

        let message = |reply| AdminMessage::Usage(query, reply);
        let response = self
            .admin
            .call_with_timeout(message, SLOW_QUERY_TIMEOUT)
            .await?;
        print_failures("gateway ", &response.missing);

        let by = Dimension::VARIANTS.iter().filter(|it| self.by.contains(it));
        let by = by.copied().collect_vec();
        if self.csv {
            let written = write_csv(std::io::stdout().lock(), &by, &response.usage);
            return written.map_err(CliError::failed);
        }
        self.admin
            .print_result(&response, &format_table(&by, &response.usage))
    }
}

fn parse_dimension(text: &str) -> Result<Dimension, &'static str> {
    let dimension = text.trim().parse();
    dimension.or(Err("expected day, tenant, key or model"))
}

fn parse_day(text: &str) -> Result<Date, &'static str> {
    text.parse().or(Err("expected a day such as 2027-01-31"))
}

fn name(row: &UsageRow, dimension: Dimension) -> String {
    let name = match dimension {
        Dimension::Day => row.day.map(|day| day.to_string()),
        Dimension::Tenant => row.tenant.clone(),
        Dimension::Key => row.key.clone(),
        Dimension::Model => row.model.clone(),
    };
    name.unwrap_or_default()
}

fn format_table(by: &[Dimension], rows: &[UsageRow]) -> String {
    let dimensions = by.iter().map(Dimension::to_string).collect_vec();
    let counts = ["requests", "failed", "prompt", "cached", "output"];
    let headings = dimensions.iter().map(String::as_str).chain(counts);
    let mut table = table::with_columns(&headings.collect_vec());

    for row in rows {
        let names = by.iter().map(|it| table::text_or_dash(&name(row, *it)));
        table.add_row(names.chain([
            row.requests.to_string(),
            row.failed.to_string(),
            format_total(row.prompt_tokens),
            format_cached(row),
            format_total(row.output_tokens),
        ]));
    }
    table::render(table)
}

fn format_total(total: TokenTotal) -> String {
    match total.count {
        None => UNKNOWN.to_owned(),
        Some(count) if total.unknown_requests > 0 => format!(">={count}"),
        Some(count) => count.to_string(),
    }
}

fn format_cached(row: &UsageRow) -> String {
    let total = format_total(row.cached_tokens);
    match (row.cached_tokens.count, row.prompt_tokens.count) {
        (Some(cached), Some(prompt @ 1..)) if row.prompt_tokens.unknown_requests == 0 => {
            format!(
                "{total} ({}%)",
                u128::from(cached) * 100 / u128::from(prompt)
            )
        }
        _ => total,
    }
}

fn write_csv(out: impl Write, by: &[Dimension], rows: &[UsageRow]) -> csv::Result<()> {
    let mut out = csv::Writer::from_writer(out);
    let counts = [
        "requests",
        "failed",
        "prompt_tokens",
        "cached_tokens",
        "output_tokens",
        "requests_with_unknown_prompt_tokens",
        "requests_with_unknown_cached_tokens",
        "requests_with_unknown_output_tokens",
    ];
    out.write_record(
        by.iter()
            .map(Dimension::to_string)
            .chain(counts.map(str::to_owned)),
    )?;

    for row in rows {
        let names = by.iter().map(|&dimension| match dimension {
            Dimension::Day => name(row, dimension),
            _ => as_spreadsheet_text(&name(row, dimension)),
        });
        let totals = [row.prompt_tokens, row.cached_tokens, row.output_tokens];
        let format = |count: Option<u64>| count.map_or(UNKNOWN.to_owned(), |it| it.to_string());
        let counts = [Some(row.requests), Some(row.failed)].into_iter();
        let counts = counts.chain(totals.map(|total| total.count));
        let counts = counts.chain(totals.map(|total| Some(total.unknown_requests)));
        out.write_record(names.chain(counts.map(format)))?;
    }
    Ok(out.flush()?)
}

/// A spreadsheet reads a cell as a formula, a number or a date unless it starts with a letter or an
/// apostrophe. In some locales, a semicolon also starts a cell.
fn as_spreadsheet_text(name: &str) -> String {
    let guard = |part: &str| match part.chars().next() {
        Some(first) if !first.is_alphabetic() => format!("'{part}"),
        _ => part.to_owned(),
    };
    name.split(';').map(guard).join(";")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(tenant: &str, cached: Option<u64>, unknown_requests: u64) -> UsageRow {
        let known = |count| TokenTotal {
            count: Some(count),
            unknown_requests: 0,
        };
        UsageRow {
            day: "2027-01-08".parse().ok(),
            tenant: Some(tenant.to_owned()),
            key: None,
            model: None,
            requests: 3,
            failed: 1,
            prompt_tokens: known(200),
            cached_tokens: TokenTotal {
                count: cached,
                unknown_requests,
            },
            output_tokens: known(9),
        }
    }

    #[test]
    fn table_distinguishes_unknown_and_partial_counts_from_zero() {
        let cells = [(Some(0), 0), (Some(50), 1), (None, 2)];
        assert_eq!(
            cells.map(|(count, unknown)| format_cached(&row("a", count, unknown))),
            ["0 (0%)", ">=50 (25%)", "unknown"]
        );
    }

    #[test]
    fn names_stay_text_in_a_spreadsheet() {
        let names = ["=1+1", "@a", "007", "a;-b", "a,\"b\"", "'a", ""];
        let rows = names.map(|name| row(name, None, 2));
        let mut out = Vec::new();
        write_csv(&mut out, &[Dimension::Day, Dimension::Tenant], &rows).unwrap();

        let lines = String::from_utf8(out).unwrap();
        let expected = ["'=1+1", "'@a", "'007", "a;'-b", r#""a,""b""""#, "''a", ""]
            .map(|name| format!("2027-01-08,{name},3,1,200,unknown,9,0,2,0"));
        assert_eq!(lines.lines().skip(1).collect_vec(), expected);
    }
}
