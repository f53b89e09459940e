//! The two ends of a gateway that is measured: who asks it, and the servers that stand behind it.
//!
//! `http-load load ADDRESS [FLAGS]` | `http-load serve ADDRESS [--step-ms N]`
//!
//! `load` prints one line of JSON. `bench/gateways.py` runs both beside gateways and reads what those cost.
//! Everything runs on one thread, so that the core beside the gateway is enough for it.
#![forbid(unsafe_code)]

mod mock_server;
mod load_generator;
mod prompts;

use std::str::FromStr;

/// Anything that went wrong ends the measurement.
type Failure = Box<dyn std::error::Error + Send + Sync>;

fn main() -> Result<(), Failure> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let address = words.get(1).ok_or("an address is missing: HOST:PORT")?.parse()?;
    match words[0].as_str() {
        "load" => runtime.block_on(load_generator::ask(address, &load_generator::Plan::read(&words)?)),
        "serve" => runtime.block_on(mock_server::serve(address, flag(&words, "--step-ms", 0)?)),
        _ => Err("http-load load|serve ADDRESS".into()),
    }
}

/// The value after `name`, or `usual`.
fn flag<T: FromStr>(words: &[String], name: &str, usual: T) -> Result<T, Failure> {
    let Some(at) = words.iter().position(|word| word == name) else { return Ok(usual) };
    let value = words.get(at + 1).ok_or_else(|| format!("{name} needs a value"))?;
    value.parse().map_err(|_| format!("{name} cannot be {value:?}").into())
}
