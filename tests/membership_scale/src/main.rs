//! Command line of the membership scale tests: runs scenarios and checks their targets.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "results go to stdout")]
#![allow(clippy::print_stderr, reason = "progress goes to stderr")]

use std::error::Error;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use starling_membership_scale::{
    SCENARIOS, Scenario, ScenarioOptions, ScenarioOutcome, Summary, TABLE_HEADER, TARGETS,
    TargetCase, format_table, fuzz, seconds,
};

const HELP: &str = "\
membership-scale: simulate clusters of 3 to 10,000 nodes on a virtual clock

  membership-scale --list                          list the scenarios
  membership-scale --scenario NAME [options]       run one scenario and print a summary
    --nodes N      cluster size (default depends on the scenario)
    --loss P       packet loss rate, 0 to 1 (default 0)
    --seed S       first random seed (default 1)
    --seeds K      number of seeds (default 1)
    --minutes M    duration of the `steady` scenario (default 60)
    --trace        print each false positive
    --machines     simulate host failures: connections to dead nodes time out
  membership-scale --all [--long] [--only NAME]    check all targets; --long adds slow cases
  membership-scale --fuzz SECONDS [--seed-from N]  inject random faults and print failing seeds
  membership-scale --fuzz-seed N                   replay one fuzz case and print its actions

Runs are deterministic per seed. Exits with 1 on a missed target or an invariant violation.
";

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let has_flag = |flag: &str| arguments.iter().any(|argument| argument == flag);

    let ok = if has_flag("--list") {
        for scenario in SCENARIOS {
            println!(
                "{:10} {} ({} nodes)",
                scenario.name, scenario.description, scenario.nodes
            );
        }
        true
    } else if has_flag("--scenario") {
        run_scenario(&arguments)?
    } else if has_flag("--all") {
        run_targets(
            has_flag("--long"),
            &parse_flag(&arguments, "--only", String::new())?,
        )
    } else if has_flag("--fuzz-seed") {
        replay_fuzz_seed(parse_flag(&arguments, "--fuzz-seed", 1)?)
    } else if has_flag("--fuzz") {
        run_fuzzer(
            parse_flag(&arguments, "--fuzz", 60)?,
            parse_flag(&arguments, "--seed-from", 1)?,
        )
    } else {
        print!("{HELP}");
        has_flag("--help")
    };

    Ok(if ok {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn run_scenario(arguments: &[String]) -> Result<bool, Box<dyn Error>> {
    let name: String = parse_flag(arguments, "--scenario", String::new())?;
    let scenario = Scenario::by_name(&name)
        .ok_or_else(|| format!("no scenario {name:?}; --list shows them"))?;
    let defaults = ScenarioOptions::default();
    let options = ScenarioOptions {
        nodes: parse_flag(arguments, "--nodes", scenario.nodes)?,
        loss: parse_flag(arguments, "--loss", 0.0)?,
        minutes: parse_flag(arguments, "--minutes", defaults.minutes)?,
        host_failures: arguments.iter().any(|argument| argument == "--machines"),
        progress: true,
        trace: arguments.iter().any(|argument| argument == "--trace"),
        ..defaults
    };
    let first = parse_flag(arguments, "--seed", 1)?;
    let seeds = first..first + parse_flag(arguments, "--seeds", 1u64)?;
    Ok(print_report(&run_seeds(scenario, options, seeds)))
}

/// Runs every scenario configuration in `TARGETS`, printing each result as it completes.
fn run_targets(long: bool, only: &str) -> bool {
    let mut ok = true;
    print!("{TABLE_HEADER}");

    for row in TARGETS
        .iter()
        .filter(|row| (long || !row.long) && (only.is_empty() || row.scenario == only))
    {
        let Some(scenario) = Scenario::by_name(row.scenario) else {
            continue;
        };

        let &TargetCase {
            nodes,
            loss,
            host_failures,
            ..
        } = row;
        let options = ScenarioOptions {
            nodes,
            loss,
            host_failures,
            progress: row.long,
            ..ScenarioOptions::default()
        };

        let summaries = run_seeds(scenario, options, 1..row.seeds + 1);
        print!("{}", format_table(&summaries));
        ok &= summaries.iter().all(|summary| summary.ok);
    }

    ok
}

fn print_report(summaries: &[Summary]) -> bool {
    print!("{TABLE_HEADER}{}", format_table(summaries));
    summaries.iter().all(|summary| summary.ok)
}

/// Runs a scenario once per seed, logging each run to stderr.
fn run_seeds(
    scenario: &Scenario,
    options: ScenarioOptions,
    seeds: std::ops::Range<u64>,
) -> Vec<Summary> {
    let mut outcomes: Vec<ScenarioOutcome> = Vec::new();
    let ScenarioOptions {
        nodes,
        loss,
        host_failures,
        ..
    } = options;

    for seed in seeds {
        let started_at = Instant::now();
        let outcome = (scenario.run)(&ScenarioOptions { seed, ..options });
        let elapsed = started_at.elapsed().as_secs_f64();
        let host_label = if host_failures { " --machines" } else { "" };
        eprintln!(
            "membership-scale --scenario {} --nodes {nodes} --loss {loss} --seed {seed}{host_label}: {:.0} s of virtual time, {} events in {elapsed:.1} s{}",
            scenario.name,
            seconds(outcome.time),
            outcome.events,
            if outcome.ok() { "" } else { ": NOT OK" }
        );

        for measurement in outcome
            .measurements
            .iter()
            .filter(|measurement| !measurement.ok())
        {
            eprintln!(
                "    {}: {:.2} {}, the target is {:.2}",
                measurement.name,
                measurement.value,
                measurement.unit,
                measurement.target.unwrap_or(0.0)
            );
        }
        if options.trace {
            outcome.log.iter().for_each(|line| eprintln!("    {line}"));
        }
        for violation in &outcome.violations {
            eprintln!("    {violation}");
        }

        outcomes.push(outcome);
    }

    let loss_label = if loss > 0.0 {
        format!(", {:.0}% loss", loss * 100.0)
    } else {
        String::new()
    };
    let host_label = if host_failures { ", host failures" } else { "" };
    Summary::from_outcomes(
        &format!("{}, {nodes} nodes{loss_label}{host_label}", scenario.name),
        &outcomes,
    )
}

/// Fuzzes consecutive seeds for `time_s` seconds.
fn run_fuzzer(time_s: u64, first: u64) -> bool {
    let started_at = Instant::now();
    let mut seed = first;
    let mut failed = 0;
    while started_at.elapsed() < Duration::from_secs(time_s) {
        let outcome = fuzz(seed, |_| ());
        if !outcome.ok() {
            failed += 1;
            println!(
                "membership-scale --fuzz-seed {seed}: {}",
                outcome.violations.join("; ")
            );
        }
        seed += 1;
    }
    println!(
        "{} fuzz runs starting at seed {first}, {failed} violated an invariant",
        seed - first
    );
    failed == 0
}

fn replay_fuzz_seed(seed: u64) -> bool {
    let outcome = fuzz(seed, |action| println!("{action}"));
    outcome
        .violations
        .iter()
        .for_each(|violation| println!("{violation}"));
    outcome.ok()
}

/// Parses the value of the flag `name`, or returns `default` if the flag is absent.
fn parse_flag<T: std::str::FromStr>(
    arguments: &[String],
    name: &str,
    default: T,
) -> Result<T, String> {
    match arguments
        .iter()
        .skip_while(|argument| *argument != name)
        .collect::<Vec<_>>()[..]
    {
        [] => Ok(default),
        [_] => Err(format!("{name} requires a value")),
        [_, value, ..] => value
            .parse()
            .map_err(|_| format!("invalid value {value:?} for {name}")),
    }
}
