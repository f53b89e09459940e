//! Runs the [emulated fleet](starling_bench::fleet).
#![forbid(unsafe_code)]

use std::error::Error;

fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    starling_bench::fleet::run(&arguments)
}
