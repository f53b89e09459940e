//! The judge's results as text.

use comfy_table::Table;
use itertools::Itertools;
use starling_actors::router::scheduling::mechanisms::Mechanism;
use strum::VariantArray;

use super::configuration::Configuration;
use super::verdict::{Failure, Trials, ejections, errors, interventions};

pub(super) const HEALTHY_HEADER: [&str; 8] = [
    "--mechanisms",
    "Goodput",
    "p99",
    "Longest",
    "Errors",
    "Ejections",
    "Interventions",
    "Verdict",
];
pub(super) const ADVERSE_HEADER: [&str; 6] = [
    "Mechanism",
    "Scenario",
    "Measure",
    "Without",
    "With",
    "Verdict",
];

pub(super) fn new(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    table.set_header(header);
    table
}

pub(super) fn healthy_row(
    configuration: Configuration,
    trials: &Trials,
    off: &Trials,
    failures: &[Failure],
) -> [String; 8] {
    let goodput = trials.goodput();
    let p99 = trials.latency(99);
    let mut counts = Mechanism::VARIANTS.iter().filter_map(|mechanism| {
        let count = trials.sum(|report| interventions(report, *mechanism));
        (count > 0).then(|| format!("{mechanism} {count}"))
    });

    [
        configuration.to_string(),
        format!("{goodput} ({:.2}x)", goodput / off.goodput()),
        format!("{p99:.1?} ({:.2}x)", p99.div_duration_f64(off.latency(99))),
        format!("{:.1?}", trials.latency(100)),
        trials.sum(errors).to_string(),
        trials.sum(ejections).to_string(),
        counts.join(", "),
        format_verdict(failures),
    ]
}

pub(super) fn format_verdict(failures: &[Failure]) -> String {
    match failures {
        [] => "ok".to_owned(),
        _ => format!("FAILED: {}", failures.iter().format(", ")),
    }
}
