//! Checks whether a node could start and serve on this machine with the given settings.
//!
//! The checks call the functions that startup calls, but continue after a failure. They create
//! nothing in the data directory, start no engine and do not join the cluster. If the node is
//! running already, it is examined instead.

mod devices;
mod engine;
mod files;
mod finding;
mod limits;
mod network;
mod running;

pub(crate) use finding::{Finding, Status};

use crate::config::{Config, ConfigError, MergedSettings, launch_options};
use crate::node::data_dir;
use starling_managed_engine::EngineLaunch;

/// Runs every check that applies. `join` and `engine_command` are those of `up` and `join`.
pub(crate) async fn diagnose(
    join: bool,
    settings: Result<MergedSettings, ConfigError>,
    engine_command: Vec<String>,
) -> Vec<Finding> {
    let settings = match settings {
        Ok(settings) => settings,
        Err(error) => return vec![Finding::error("config", error)],
    };

    let mut launch = None;
    if !engine_command.is_empty() {
        let options = match launch_options(&settings) {
            Ok(options) => options,
            Err(error) => return vec![Finding::error("config", error)],
        };
        match EngineLaunch::prepare(engine_command, options).await {
            Ok(prepared) => launch = Some(prepared),
            // The command supplies settings, so no further check is meaningful without it.
            Err(error) => return vec![Finding::error("engine", error)],
        }
    }

    let config = match &launch {
        Some(launch) => Config::for_launch(join, settings, launch),
        None => Config::from_layers(join, &settings),
    };
    let mut config = match config {
        Ok(config) => config,
        Err(error) => return vec![Finding::error("config", error)],
    };

    let dir = data_dir::locate(&config).ok();
    if let Some(node) = dir.and_then(|dir| data_dir::read_running_node(&dir)) {
        return running::examine(&node).await;
    }

    let mut findings = vec![match config.clone().validate() {
        Ok(_) => Finding::ok("config", "the settings are valid"),
        Err(error) => Finding::error("config", error),
    }];
    let keys = files::check_data_dir_and_key(&config, &mut findings);
    findings.extend(files::check_api_keys(&config));
    findings.extend(files::check_certificate(&config).await);
    findings.extend(network::check(&config, keys.as_ref()).await);
    match &launch {
        Some(launch) => findings.extend(engine::check_managed(&config, launch)),
        None => findings.extend(engine::check_remote(&mut config).await),
    }

    // These checks depend on the worker count, which a remote engine has now reported.
    findings.push(limits::check_open_files(&config));
    if config.roles.worker {
        findings.extend(files::check_disk_tier(&config));
        findings.extend(limits::check_memory(&config));
        findings.extend(launch.and_then(|_| limits::check_shared_memory(&config)));
        findings.extend(devices::check(&config));
    }

    findings
}
