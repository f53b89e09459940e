//! Finds failed weight updates in vLLM's counts of HTTP requests, the only place that shows them.

use super::control;
use crate::shared::state::metrics::Samples;

/// The routes that write to the weights. The counts do not name the method of a collective RPC.
const UPDATE_ROUTES: [&str; 3] = [
    "/collective_rpc",
    "/update_weights",
    "/finish_weight_update",
];

/// What the counts have shown so far.
#[derive(Default)]
pub(super) struct UpdateHistory {
    num_failures: u64,
    num_declarations: u64,
    version: Option<String>,
    has_failed: bool,
}

impl UpdateHistory {
    pub(super) fn observe(&mut self, samples: &Samples<'_>) {
        let num_failures = count(samples, &UPDATE_ROUTES, "5xx");
        let num_declarations = count(samples, &[control::API.declare_version], "2xx");
        // The server has restarted.
        if num_failures < self.num_failures || num_declarations < self.num_declarations {
            *self = Self::default();
        }

        // If both have happened since the last poll, a retry has most likely succeeded.
        self.has_failed |= num_failures > self.num_failures;
        self.has_failed &= num_declarations == self.num_declarations;
        self.num_failures = num_failures;
        self.num_declarations = num_declarations;
    }

    /// Takes the polled version, after the counts. A trainer can also declare one in the body of
    /// `/finish_weight_update`, which the counts do not show.
    pub(super) fn observe_version(&mut self, version: Option<&str>) {
        if version.is_some() && version != self.version.as_deref() {
            self.has_failed = false;
        }
        self.version = version.map(str::to_owned);
    }

    /// Whether an update has failed, and no version has been declared since.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }
}

fn count(samples: &Samples<'_>, routes: &[&str], status: &str) -> u64 {
    samples
        .named("http_requests_total")
        .filter(|series| series.label("status") == Some(status))
        .filter(|series| {
            series
                .label("handler")
                .is_some_and(|it| routes.contains(&it))
        })
        .map(|series| series.value as u64)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_lasts_until_a_declaration_or_a_restart() {
        let mut history = UpdateHistory::default();
        let polls = [(0, 1), (1, 1), (1, 1), (1, 2), (2, 2), (0, 0)];
        let verdicts = polls.map(|(num_failures, num_declarations)| {
            let text = format!(
                r#"http_requests_total{{handler="/collective_rpc",method="POST",status="5xx"}} {num_failures}.0
http_requests_total{{handler="/update_weight_version",method="POST",status="2xx"}} {num_declarations}.0
http_requests_total{{handler="/v1/completions",method="POST",status="5xx"}} 9.0"#
            );
            history.observe(&Samples::parse(&text));
            history.has_failed()
        });
        assert_eq!(verdicts, [false, true, true, false, true, false]);
    }

    #[test]
    fn version_that_ends_a_transfer_ends_a_failure() {
        let failure = r#"http_requests_total{handler="/update_weights",status="5xx"} 1.0"#;
        let mut history = UpdateHistory::default();
        history.observe_version(Some("1"));

        let verdicts = ["1", "1", "2", "2"].map(|version| {
            history.observe(&Samples::parse(failure));
            history.observe_version(Some(version));
            history.has_failed()
        });
        assert_eq!(verdicts, [true, true, false, false]);
    }
}
