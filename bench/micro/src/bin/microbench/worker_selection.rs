//! Command line of the worker selection benchmark, which prints one JSON line per measurement.
//!
//! ```text
//! microbench selection [--workers 32,1024,10000] [--samples 3000] [--policy starling]
//! ```
//!
//! `bench/peers/compare_selection.py` compares the results with Dynamo's.

use starling_bench::worker_selection::measure;
use starling_router::policy::PolicyName;

pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    let flag = |name: &str, default: &str| {
        let index = arguments.iter().position(|arg| arg == name);
        index
            .and_then(|index| arguments.get(index + 1))
            .map_or(default, String::as_str)
            .to_owned()
    };

    let samples = flag("--samples", "3000")
        .parse()
        .map_err(|_| "--samples must be a number".to_owned())?;
    let policy: PolicyName = flag("--policy", "starling")
        .parse()
        .map_err(|error| format!("{error}"))?;

    for workers in flag("--workers", "32,1024,10000").split(',') {
        let workers: usize = workers
            .parse()
            .map_err(|_| "--workers must be a list of numbers".to_owned())?;
        for row in measure(policy, workers.max(1), samples)? {
            println!(
                "{}",
                serde_json::to_string(&row).map_err(|error| error.to_string())?
            );
        }
    }

    Ok(())
}
