//! Entry point of the microbenchmarks. They share one binary to save link time.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

mod activations;
mod engine_throughput;
mod greedy_accuracy;
mod worker_selection;

use std::error::Error;

use starling_bench::{fleet, links};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.first().map(String::as_str) {
        Some("activations") => activations::run(&arguments[1..]),
        Some("engine") => engine_throughput::run(&arguments[1..]),
        Some("accuracy") => greedy_accuracy::run(&arguments[1..]),
        Some("selection") => Ok(worker_selection::run(&arguments[1..])?),
        Some("fleet") => fleet::run(&arguments[1..]).map_err(|error| error as _),
        Some("links") => links::run(&arguments[1..]).map_err(|error| error as _),
        // A child process of the links benchmark.
        Some("side") => links::run_child(&arguments).map_err(|error| error as _),
        _ => Err(
            "usage: microbench activations|engine|accuracy|selection|fleet|links [FLAGS]".into(),
        ),
    }
}
