//! The load generator and the mock vLLM server of the benchmarks in `bench/gateways`.
//!
//! `http-load load` | `http-load serve`
//!
//! Each reads its configuration from standard input as JSON, and `load` prints one line of JSON.
//! Both are single-threaded, so they need only one spare core.
#![forbid(unsafe_code)]

mod body_template;
mod load_generator;
mod mock_server;

use std::io::{read_to_string, stdin};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn main() -> Result<(), BoxError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    match std::env::args().nth(1).as_deref() {
        Some("load") => runtime.block_on(load_generator::run(read_config()?)),
        Some("serve") => runtime.block_on(mock_server::serve(read_config()?)),
        _ => Err("usage: http-load load|serve < CONFIG".into()),
    }
}

fn read_config<T: serde::de::DeserializeOwned>() -> Result<T, BoxError> {
    Ok(serde_json::from_str(&read_to_string(stdin())?)?)
}
