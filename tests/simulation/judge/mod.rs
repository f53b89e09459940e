//! Judges the scheduler's mechanisms. See `docs/development/testing.md`.
//!
//! No [`configuration`] may serve a [`healthy`] workload worse than with every mechanism off, and
//! each mechanism must win its [`adverse`] scenario.

mod adverse;
mod clients;
mod configuration;
mod healthy;
mod table;
mod trial;
mod verdict;

use std::io::Write;
use std::rc::Rc;
use std::time::Instant;

use adverse::NotSimulated;
use configuration::Configuration;
use futures::{StreamExt, stream};
use itertools::Itertools;
use starling::config::Key;
use starling_actors::router::scheduling::mechanisms::Mechanism;
use strum::VariantArray;
use trial::Workload;
use verdict::{Failure, Trials};

use crate::history::Report;
use crate::runner::{self, env};

const DEFAULT_SEEDS: u64 = 20;
/// Makes [`TRIAL_TEST`] run one trial, given as `WORKLOAD/SEED/MODES`.
const TRIAL_VARIABLE: &str = "STARLING_JUDGE_TRIAL";
const TRIAL_TEST: &str = "judge::mechanisms_do_no_harm_and_win_their_scenarios";

/// The configurations in which healthy workloads run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
enum Comparison {
    AllOn,
    /// All, with one trial for those that are equivalent.
    Pruned,
    Exhaustive,
}

struct Judge {
    num_seeds: u64,
    comparison: Comparison,
}

impl Judge {
    /// Judges the workloads and mechanisms that `only` names, or all.
    #[tokio::main(flavor = "current_thread")]
    async fn check(&self, only: Option<&str>) {
        let mut workloads = healthy::workloads();
        let mut mechanisms = Mechanism::VARIANTS.to_vec();
        if let Some(only) = only {
            let names: Vec<_> = only.split(',').collect();
            workloads.retain(|workload| names.contains(&workload.name));
            mechanisms.retain(|mechanism| names.contains(&mechanism.into()));
            assert_eq!(
                workloads.len() + mechanisms.len(),
                names.len(),
                "{names:?} must name healthy workloads or mechanisms"
            );
        }

        let mut failed = Vec::new();
        for workload in &workloads {
            if !self.judge_workload(workload).await.is_empty() {
                failed.push(workload.name);
            }
        }
        if !mechanisms.is_empty() {
            failed.extend(self.judge_mechanisms(&mechanisms).await);
        }
        assert!(
            failed.is_empty(),
            "{failed:?} failed; replay a trial with `make simulate-mechanisms TRIAL=WORKLOAD/SEED/MODES`"
        );
    }

    /// Prints the table of a healthy workload, and returns its failures.
    async fn judge_workload(&self, workload: &Workload) -> Vec<Failure> {
        let configurations = match self.comparison {
            Comparison::AllOn => vec![Configuration::Off, Configuration::On],
            Comparison::Pruned | Comparison::Exhaustive => Configuration::all(),
        };
        let results = self.run_seeds(workload, &configurations).await;
        let off = &results[0];

        let mut table = table::new(&table::HEALTHY_HEADER);
        let mut all_failures = Vec::new();
        for (configuration, trials) in configurations.into_iter().zip(&results) {
            let failures = trials.check_no_worse(off, workload.wait_target);
            table.add_row(table::healthy_row(configuration, trials, off, &failures));
            all_failures.extend(failures);
        }
        println!("{}\n", table.trim_fmt());
        all_failures
    }

    /// Prints the table of the scenarios, and returns the names of the mechanisms that lost.
    async fn judge_mechanisms(&self, mechanisms: &[Mechanism]) -> Vec<&'static str> {
        let mut table = table::new(&table::ADVERSE_HEADER);
        let mut failed = Vec::new();
        for &mechanism in mechanisms {
            let name: &str = mechanism.into();
            let (workload, measure) = match adverse::scenario(mechanism) {
                Ok(scenario) => scenario,
                Err(NotSimulated(reason)) => {
                    table.add_row([name, "-", "-", "-", "-", &format!("NOT JUDGED: {reason}")]);
                    continue;
                }
            };

            let configurations = [Configuration::Without(mechanism), Configuration::On];
            let results = self.run_seeds(&workload, &configurations).await;
            let (without, with) = results.iter().collect_tuple().unwrap();
            let failures = with.check_win(without, mechanism, measure);

            table.add_row([
                name,
                workload.name,
                &measure.to_string(),
                &format!("{:.2}", without.measure(measure)),
                &format!("{:.2}", with.measure(measure)),
                &table::format_verdict(&failures),
            ]);
            failed.extend((!failures.is_empty()).then_some(name));
        }
        println!("{}\n", table.trim_fmt());
        failed
    }

    /// Runs the seeds on all cores, and returns the trials of each configuration.
    async fn run_seeds(
        &self,
        workload: &Workload,
        configurations: &[Configuration],
    ) -> Vec<Trials> {
        let start = Instant::now();
        print!("{} ", workload.name);
        let mut seeds: Vec<_> = stream::iter(0..self.num_seeds)
            .map(async |seed| (seed, self.run_seed(workload, seed, configurations).await))
            .buffer_unordered(runner::parallelism())
            .inspect(|_| {
                print!(".");
                std::io::stdout().flush().unwrap();
            })
            .collect()
            .await;
        seeds.sort_by_key(|(seed, _)| *seed);

        let by_seed = || seeds.iter().map(|(_, reports)| reports);
        let num_trials = by_seed().flatten().map(Rc::as_ptr).unique().count();
        println!(" {num_trials} trials in {:.1?}", start.elapsed());

        (0..configurations.len())
            .map(|index| Trials(by_seed().map(|reports| reports[index].clone()).collect()))
            .collect()
    }

    /// Returns a report for each configuration.
    async fn run_seed(
        &self,
        workload: &Workload,
        seed: u64,
        configurations: &[Configuration],
    ) -> Vec<Rc<Report>> {
        let mut executed = Vec::<(Configuration, Rc<Report>)>::new();
        let mut reports = Vec::new();
        for &configuration in configurations {
            let equivalent = executed.iter().find(|(earlier, report)| {
                let has_intervened = |mechanism| verdict::may_have_intervened(report, mechanism);
                self.comparison == Comparison::Pruned
                    && report.violation.is_none()
                    && earlier.covers(configuration, has_intervened)
            });
            if let Some((_, report)) = equivalent {
                reports.push(report.clone());
                continue;
            }

            let trial = format!("{}/{seed}/{configuration}", workload.name);
            let variables = [(TRIAL_VARIABLE, trial.as_str()), ("RUST_LOG", "off")];
            let report = Rc::new(runner::run_test_in_child(TRIAL_TEST, variables).await);
            executed.push((configuration, report.clone()));
            reports.push(report);
        }
        reports
    }
}

fn simulate_trial(trial: &str) {
    let (name, seed, modes) = trial
        .split('/')
        .collect_tuple()
        .expect("a trial is WORKLOAD/SEED/MODES");
    let scenarios = Mechanism::VARIANTS
        .iter()
        .flat_map(|mechanism| adverse::scenario(*mechanism));
    let mut workloads = itertools::chain!(
        healthy::workloads(),
        [tiny_tenant_cap()],
        scenarios.map(|(workload, _)| workload),
    );

    let workload = workloads.find(|workload| workload.name == name);
    workload
        .expect("the trial names a workload or scenario")
        .simulate(seed.parse().unwrap(), modes);
}

/// A harmful setting, which leaves each tenant one slot.
fn tiny_tenant_cap() -> Workload {
    let mut classifier = healthy::classifier();
    for group in &mut classifier.clients {
        group.is_preemptible = false;
    }

    Workload {
        name: "tiny-tenant-cap",
        flags: vec![(Key::tenant_slots_percent, "1".to_owned())],
        ..classifier
    }
}

#[test]
#[ignore = "takes minutes; run `make simulate-mechanisms`"]
fn mechanisms_do_no_harm_and_win_their_scenarios() {
    if let Some(trial) = env::<String>(TRIAL_VARIABLE) {
        return simulate_trial(&trial);
    }

    let judge = Judge {
        num_seeds: env("STARLING_JUDGE_SEEDS").unwrap_or(DEFAULT_SEEDS),
        comparison: env("STARLING_JUDGE_COMPARE").unwrap_or(Comparison::Pruned),
    };
    judge.check(env::<String>("STARLING_JUDGE_ONLY").as_deref());
}

const SAMPLE: Judge = Judge {
    num_seeds: 1,
    comparison: Comparison::AllOn,
};

#[test]
fn sample_of_one_workload_and_one_scenario_passes() {
    // One seed has about 70 responses, and chance alone moves that by the tolerated 5%.
    let judge = Judge {
        num_seeds: 4,
        ..SAMPLE
    };
    judge.check(Some("agents-within-capacity,preemption"));
}

#[tokio::test]
async fn harmful_tenant_cap_fails() {
    let failures = SAMPLE.judge_workload(&tiny_tenant_cap()).await;

    assert!(failures.contains(&Failure::Goodput), "{failures:?}");
    assert!(failures.contains(&Failure::TailLatency), "{failures:?}");
}
