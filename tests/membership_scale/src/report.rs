//! Aggregates measurements across seeds into a Markdown table.

use super::{Measurement, ScenarioOutcome};

/// One measurement aggregated over the runs of a scenario.
#[derive(Debug, Clone, PartialEq)]
pub struct Summary {
    /// Scenario name and parameters.
    pub scenario: String,
    /// Number of runs.
    pub seeds: usize,
    /// Name of the measurement.
    pub measurement: &'static str,
    /// Unit of the values; empty for counts.
    pub unit: &'static str,
    /// Minimum, median and maximum.
    pub values: [f64; 3],
    /// Upper bound, if any.
    pub target: Option<f64>,
    /// Whether every run met the target without violating an invariant.
    pub ok: bool,
}

pub(super) fn summaries(scenario: &str, outcomes: &[ScenarioOutcome]) -> Vec<Summary> {
    let Some(first) = outcomes.first() else {
        return Vec::new();
    };
    let no_violations = outcomes.iter().all(|outcome| outcome.violations.is_empty());
    let summary = |(index, measurement): (usize, &Measurement)| {
        let mut values: Vec<f64> = outcomes
            .iter()
            .map(|outcome| outcome.measurements[index].value)
            .collect();
        values.sort_by(f64::total_cmp);
        let max = values[values.len() - 1];
        Summary {
            scenario: scenario.to_owned(),
            seeds: outcomes.len(),
            measurement: measurement.name,
            unit: measurement.unit,
            values: [values[0], values[values.len() / 2], max],
            target: measurement.target,
            ok: no_violations && measurement.target.is_none_or(|target| max <= target),
        }
    };
    first.measurements.iter().enumerate().map(summary).collect()
}

impl Summary {
    /// Returns one summary per measurement. All outcomes must come from the same scenario.
    pub fn from_outcomes(scenario: &str, outcomes: &[ScenarioOutcome]) -> Vec<Self> {
        summaries(scenario, outcomes)
    }
}

/// Formats a value with a precision suited to its magnitude.
fn format_value(value: f64) -> String {
    match value {
        value if value.is_infinite() => "never".to_owned(),
        value if value > 0.0 && value < 0.1 => format!("{value:.3}"),
        value if value.fract() == 0.0 || value.abs() >= 100.0 => format!("{value:.0}"),
        value => format!("{value:.2}"),
    }
}

/// Header of the Markdown table.
pub const TABLE_HEADER: &str = "| scenario | seeds | measurement | min | median | max | target | ok |\n|---|---|---|---|---|---|---|---|\n";

/// Formats the table rows, without [`TABLE_HEADER`].
pub fn format_table(summaries: &[Summary]) -> String {
    let mut text = String::new();
    for summary in summaries {
        let [min, median, max] = summary.values.map(format_value);
        let target = summary.target.map_or(String::new(), |target| {
            format!("≤ {}", format_value(target))
        });
        let ok = match (summary.ok, summary.target) {
            (false, _) => "**no**",
            (true, Some(_)) => "yes",
            (true, None) => "",
        };
        let unit = if summary.unit.is_empty() {
            String::new()
        } else {
            format!(", {}", summary.unit)
        };
        text.push_str(&format!(
            "| {} | {} | {}{unit} | {min} | {median} | {max} | {target} | {ok} |\n",
            summary.scenario, summary.seeds, summary.measurement
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_fails_on_worst_run_or_violation() {
        let outcome = |value, violations: &[&str]| ScenarioOutcome {
            measurements: vec![
                Measurement::at_most("down", value, "s", 4.0),
                Measurement::informational("sent", 1_234.5, "B/s"),
            ],
            violations: violations.iter().map(|text| (*text).to_owned()).collect(),
            log: Vec::new(),
            time: 0,
            events: 0,
        };

        let good = Summary::from_outcomes(
            "kill, 10",
            &[outcome(3.0, &[]), outcome(1.5, &[]), outcome(2.0, &[])],
        );
        assert_eq!((good[0].values, good[0].ok), ([1.5, 2.0, 3.0], true));
        assert!(
            format_table(&good).contains("| kill, 10 | 3 | down, s | 1.50 | 2 | 3 | ≤ 4 | yes |"),
            "{}",
            format_table(&good)
        );

        assert!(!Summary::from_outcomes("kill", &[outcome(f64::INFINITY, &[])])[0].ok);
        let failed = Summary::from_outcomes("kill", &[outcome(1.0, &["a node lists itself"])]);
        assert!(format_table(&failed).contains("**no**"));
    }
}
