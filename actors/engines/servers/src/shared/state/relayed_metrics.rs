//! Prepares a server's Prometheus metrics for the node's `/metrics`, so that dashboards and
//! autoscalers that were written for the server keep working.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_ids::WorkerId;
use starling_protocol::adapters::is_on_demand;

use super::metrics::MetricLine;

/// A saturated server misses some polls, which is when an autoscaler needs its series most. Those of a
/// hung server must not look current for long.
const MAX_AGE: Duration = Duration::from_secs(30);

/// One response of a server's `/metrics`.
#[derive(Clone)]
pub(crate) struct Scrape {
    text: Arc<str>,
    taken_at: Instant,
}

impl Scrape {
    pub(crate) fn new(text: String, taken_at: Instant) -> Self {
        Self {
            text: text.into(),
            taken_at,
        }
    }

    /// Returns the series with a `worker` label. Prometheus rejects a whole page for one bad line, so
    /// other lines are left out.
    pub(crate) fn relay(
        &self,
        now: Instant,
        worker_of: impl Fn(&MetricLine<'_>) -> WorkerId,
    ) -> String {
        let mut relayed = String::new();
        if now.saturating_duration_since(self.taken_at) > MAX_AGE {
            return relayed;
        }

        for line in self.text.lines() {
            let description = line.strip_prefix("# HELP ");
            if let Some(rest) = description.or_else(|| line.strip_prefix("# TYPE ")) {
                if rest.split(' ').next().is_some_and(is_relayed_name) {
                    relayed.extend([line, "\n"]);
                }
            } else if let Some(sample) = MetricLine::parse(line)
                && is_relayed_name(sample.name)
                && !names_registered_adapter(line)
                && let Some(rest) = line.strip_prefix(sample.name)
            {
                let series = add_worker_label(rest, &worker_of(&sample));
                relayed.extend([sample.name, &series, "\n"]);
            }
        }
        relayed
    }
}

/// The lines of one metric family.
#[derive(Default)]
struct Family<'a> {
    help: Option<&'a str>,
    kind: Option<&'a str>,
    samples: Vec<&'a str>,
}

/// Joins the relayed metrics of several servers. The text format requires that a family is described
/// once, and that its lines are adjacent.
pub fn merge_metrics(pages: &[String]) -> String {
    let mut families: BTreeMap<&str, Family<'_>> = BTreeMap::new();
    for page in pages {
        let mut described = "";
        for line in page.lines() {
            if let Some(rest) = line.strip_prefix("# HELP ") {
                described = leading_name(rest);
                let family = families.entry(described).or_default();
                family.help.get_or_insert(line);
            } else if let Some(rest) = line.strip_prefix("# TYPE ") {
                described = leading_name(rest);
                let family = families.entry(described).or_default();
                family.kind.get_or_insert(line);
            } else {
                // The samples of a histogram or summary extend the name of their family.
                let name = leading_name(line);
                let family = match name.strip_prefix(described) {
                    Some("_bucket" | "_sum" | "_count") => described,
                    _ => name,
                };
                families.entry(family).or_default().samples.push(line);
            }
        }
    }

    let lines = families.into_values().flat_map(|family| {
        let description = family.help.into_iter().chain(family.kind);
        description.chain(family.samples)
    });
    lines.flat_map(|line| [line, "\n"]).collect()
}

fn leading_name(text: &str) -> &str {
    text.split([' ', '{']).next().unwrap_or_default()
}

/// Refuses the node's own names too, because a page may describe each metric only once.
fn is_relayed_name(name: &str) -> bool {
    let is_symbol = |symbol: char| symbol.is_ascii_alphanumeric() || "_:".contains(symbol);
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(is_symbol)
        && !name.starts_with("starling_")
}

/// A registered adapter may be private to a tenant, and `/metrics` needs no key.
fn names_registered_adapter(line: &str) -> bool {
    line.split(['"', ',']).any(is_on_demand)
}

/// `rest` is what follows a sample's name. A `worker` label of the server's own stays as it is.
fn add_worker_label(rest: &str, worker: &WorkerId) -> String {
    match rest.strip_prefix('{') {
        Some(labels) if labels.starts_with("worker=\"") || labels.contains(",worker=\"") => {
            rest.to_owned()
        }
        Some(labels) if labels.starts_with('}') => format!("{{worker=\"{worker}\"{labels}"),
        Some(labels) => format!("{{worker=\"{worker}\",{labels}"),
        None => format!("{{worker=\"{worker}\"}}{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use starling_protocol::adapters::{DIGEST_LEN, versioned_name};

    use super::*;

    fn relay_after(age: Duration, text: &str) -> String {
        let taken_at = Instant::now();
        Scrape::new(text.to_owned(), taken_at).relay(taken_at + age, |sample| WorkerId {
            node: "n".parse().unwrap(),
            index: sample.integer_label("engine").unwrap_or(0) as u16,
        })
    }

    #[test]
    fn each_series_gets_one_worker_label() {
        let text = r#"# HELP vllm:a Requests, {running}.
# TYPE vllm:a gauge
vllm:a{engine="1",model_name="a, b"} 2.0
b_bucket{le="+Inf"} 1e+06
c NaN
d{} 4
e{a="b",worker="theirs"} 5
"#;
        let expected = r#"# HELP vllm:a Requests, {running}.
# TYPE vllm:a gauge
vllm:a{worker="n/1",engine="1",model_name="a, b"} 2.0
b_bucket{worker="n/0",le="+Inf"} 1e+06
c{worker="n/0"} NaN
d{worker="n/0"} 4
e{a="b",worker="theirs"} 5
"#;
        assert_eq!(relay_after(Duration::ZERO, text), expected);
    }

    #[test]
    fn merged_families_are_adjacent_and_described_once() {
        let page = |worker| {
            format!(
                "# HELP t Time.\n# TYPE t histogram\nt_bucket{{w={worker}}} 1\nt_sum{{w={worker}}} 2\n\
                 # TYPE t_created gauge\nt_created{{w={worker}}} 3\nu{{w={worker}}} 4\n"
            )
        };
        let expected = "# HELP t Time.\n# TYPE t histogram\n\
            t_bucket{w=0} 1\nt_sum{w=0} 2\nt_bucket{w=1} 1\nt_sum{w=1} 2\n\
            # TYPE t_created gauge\nt_created{w=0} 3\nt_created{w=1} 3\nu{w=0} 4\nu{w=1} 4\n";
        assert_eq!(merge_metrics(&[page(0), String::new(), page(1)]), expected);
    }

    #[test]
    fn lines_that_would_break_a_scrape_are_left_out() {
        let text =
            "<h1>Error 502\n# EOF\n# TYPE starling_links_open gauge\nstarling_links_open 1\n{} 1";
        assert_eq!(relay_after(Duration::ZERO, text), "");
    }

    #[test]
    fn registered_adapters_are_not_named() {
        let adapter = versioned_name("secret", &"a".repeat(DIGEST_LEN));
        let text = format!("vllm:lora_requests_info{{running_lora_adapters=\"{adapter},b\"}} 1");
        assert_eq!(relay_after(Duration::ZERO, &text), "");
    }

    #[test]
    fn scrape_outlasts_missed_polls_but_not_a_hang() {
        assert_eq!(relay_after(MAX_AGE, "a 1"), "a{worker=\"n/0\"} 1\n");
        assert_eq!(relay_after(2 * MAX_AGE, "a 1"), "");
    }
}
