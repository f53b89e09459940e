//! Load generator and mock backend for the gateway benchmarks in `bench/gateways.py`.
//!
//! `http-load load ADDRESS [FLAGS]` | `http-load serve ADDRESS [--step-ms N]`
//!
//! `load` prints one line of JSON. Both modes are single-threaded, so they need only one spare
//! core.
#![forbid(unsafe_code)]

mod load_generator;
mod mock_server;
mod prompts;

use std::str::FromStr;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let address = args
        .get(1)
        .ok_or("missing address: expected HOST:PORT")?
        .parse()?;
    match args[0].as_str() {
        "load" => runtime.block_on(load_generator::run(
            address,
            &load_generator::LoadConfig::from_args(&args)?,
        )),
        "serve" => runtime.block_on(mock_server::serve(
            address,
            parse_flag(&args, "--step-ms", 0)?,
        )),
        _ => Err("usage: http-load load|serve ADDRESS".into()),
    }
}

/// Parses the value of the flag `name`, or returns `default` if it is absent.
fn parse_flag<T: FromStr>(args: &[String], name: &str, default: T) -> Result<T, BoxError> {
    let Some(index) = args.iter().position(|arg| arg == name) else {
        return Ok(default);
    };
    let value = args
        .get(index + 1)
        .ok_or_else(|| format!("{name} needs a value"))?;
    value
        .parse()
        .map_err(|_| format!("invalid value {value:?} for {name}").into())
}
