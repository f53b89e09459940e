//! `starling requests`: lists the requests that match a filter, or explains one.

use clap::Args;
use jiff::{Span, Timestamp};
use starling_records::{MAX_FOUND_REQUESTS, RequestFilter};

use super::explain::explain_request;
use crate::admin::{AdminMessage, RequestRow};
use crate::cli::admin::args::{AdminArgs, print_failures};
use crate::cli::error::CliError;
use crate::cli::table::{self, Column, format_duration, or_dash, text_or_dash};

const EXAMPLES: &str = "\
Examples:
  starling requests
  starling requests --failed --tenant search --since 2h
  starling requests --slow-ttft 5 --model llama
  starling requests --last 100 --json | jq '.requests[] | select(.outcome.ttft_ms > 500)'
  starling requests nginx-7f3a9c

Lists the requests of all gateways, newest first, including those that are running
or were refused. WAITED is the time spent waiting at the gateway, routers and
workers. Requests that run no model are listed only with --failed.

With an ID, shows the request's client, its waits, each attempt and the reason for
an error. While the router retains the decision, which it does for at least 1,024
requests per model, it also shows the candidates with their predicted cache hits,
load and costs (milliseconds under the default policy). The `kv-load` term is the
time to load offloaded blocks or to pull them from a peer.

Each gateway keeps its records for --request-records-secs, a day by default.

Exit codes: 0 success, 1 request not found, 2 usage error, 3 no node reachable.";

/// List requests, or explain what happened to one.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct RequestsArgs {
    /// The request to explain: its x-request-id, or the ID in its response
    #[arg(conflicts_with = "FilterArgs")]
    id: Option<String>,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Args)]
struct FilterArgs {
    /// Number of requests to show
    #[arg(long, value_name = "N", default_value_t = 20,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_FOUND_REQUESTS)))]
    last: u32,
    /// Show only this tenant's requests
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Show only the requests with the API key of this name
    #[arg(long, value_name = "NAME")]
    key: Option<String>,
    /// Show only the requests for this served model
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Show only the requests that failed or were refused
    #[arg(long)]
    failed: bool,
    /// Show only the requests that took at least this long
    #[arg(long, value_name = "SECS", num_args = 0..=1, default_missing_value = "10", value_parser = parse_ms)]
    slow: Option<f64>,
    /// Show only the requests that had no token for at least this long
    #[arg(long, value_name = "SECS", value_parser = parse_ms)]
    slow_ttft: Option<f64>,
    /// Show only the requests from this time on: an age such as 90m, or a time such as
    /// 2027-01-08T09:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Show only the requests up to this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
}

impl RequestsArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        if let Some(id) = &self.id {
            return explain_request(&self.admin, id.trim()).await;
        }

        let filter = RequestFilter::from(self.filter);
        if let (Some(since), Some(until)) = (filter.since, filter.until)
            && since > until
        {
            return Err(CliError::usage("--since is later than --until; swap them"));
        }
        let message = |reply| AdminMessage::Requests(filter, reply);
        let response = self.admin.call(message).await?;
        print_failures("gateway ", &response.missing);
        if let Some(time) = response.unsearched_until {
            eprintln!("the search stopped early; continue it with --until {time}");
        }

        let text = table::format(COLUMNS, &response.requests);
        self.admin.print_result(&response, &text)
    }
}

impl From<FilterArgs> for RequestFilter {
    fn from(args: FilterArgs) -> Self {
        Self {
            id: None,
            tenant: args.tenant,
            key: args.key,
            model: args.model,
            is_failed: args.failed,
            min_duration_ms: args.slow.unwrap_or(0.0),
            min_ttft_ms: args.slow_ttft.unwrap_or(0.0),
            since: args.since,
            until: args.until,
            limit: args.last,
        }
    }
}

/// Converts seconds to milliseconds.
fn parse_ms(text: &str) -> Result<f64, &'static str> {
    let seconds = text.parse::<f64>().ok().filter(|seconds| *seconds >= 0.0);
    let ms = seconds.map(|seconds| seconds * 1e3);
    ms.ok_or("expected a number of seconds, such as 2.5")
}

fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    let before_now = |age: Span| {
        let now = Timestamp::now().to_zoned(jiff::tz::TimeZone::UTC);
        Some(now.checked_sub(age.abs()).ok()?.timestamp())
    };
    let time = text.parse().ok().or_else(|| before_now(text.parse().ok()?));
    time.ok_or(
        "expected an age such as 90m or 2h, or a time with its offset, such as 2027-01-08T09:00Z",
    )
}

const COLUMNS: &[Column<RequestRow>] = &[
    ("request", |row| row.request.clone()),
    ("age", |row| format_duration((row.ago_ms / 1e3) as u64)),
    ("tenant", |row| text_or_dash(&row.tenant)),
    ("key", |row| text_or_dash(&row.key)),
    ("model", |row| text_or_dash(&row.model)),
    ("worker", |row| text_or_dash(&row.worker)),
    ("status", |row| match &row.error {
        Some(error) => format!("{} ({})", row.status, error.code),
        None => row.status.to_string(),
    }),
    ("prompt", |row| or_dash(row.prompt_tokens)),
    ("cached", |row| {
        or_dash(row.outcome.and_then(|end| end.cached_tokens))
    }),
    ("output", |row| {
        or_dash(row.outcome.and_then(|end| end.output_tokens))
    }),
    ("waited", |row| {
        format_ms(Some(row.waited_ms).filter(|ms| *ms > 0.0))
    }),
    ("ttft", |row| {
        format_ms(row.outcome.and_then(|end| end.ttft_ms))
    }),
    ("e2e", |row| format_ms(row.outcome.map(|end| end.total_ms))),
];

fn format_ms(ms: Option<f64>) -> String {
    or_dash(ms.map(|ms| format!("{ms:.0} ms")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_an_age_or_has_an_offset() {
        let exact = parse_time("2027-01-08T10:00+01:00").unwrap();
        assert_eq!(exact.to_string(), "2027-01-08T09:00:00Z");
        assert!(parse_time("2d").unwrap() < parse_time("47h").unwrap());
        assert!(parse_time("90m").unwrap() < Timestamp::now());
        assert!(parse_time("2027-01-08 09:00").is_err());
    }
}
