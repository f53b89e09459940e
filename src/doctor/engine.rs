//! Checks a managed engine's command, or a running engine's API, KV events and prefix cache.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools;
use rustix::fs::{Access, access};
use starling_backend_remote::{
    DiscoveryError, ServerOptions, ServerUrl, ZmqEndpoint, query_server,
};
use starling_protocol::disagg::WorkerRole;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use super::finding::Finding;
use crate::config::{Config, ServerSource, env_var};
use crate::node::model::engine_discovery;
use crate::node::servers::lookup::{LookupError, look_up};
use starling_managed_engine::EngineLaunch;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn check_managed(config: &Config, launch: &EngineLaunch) -> Vec<Finding> {
    let program = &launch.plan().argv[0];
    let mut findings = vec![match launch.check_address() {
        Err(error) => Finding::error("engine", error),
        Ok(()) if is_executable(program) => Finding::ok("engine", format!("found {program}")),
        Ok(()) => Finding::error(
            "engine",
            format!(
                "{program} is not an executable on PATH; activate the engine's environment, or give its full path"
            ),
        ),
    }];
    let warnings = launch.plan().warnings.iter();
    findings.extend(warnings.map(|warning| Finding::warning("engine-flags", warning)));
    findings.extend(check_connector(config));
    findings
}

fn is_executable(program: &str) -> bool {
    let can_run = |path: &Path| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    if program.contains('/') {
        return can_run(Path::new(program));
    }
    let dirs = env_var("PATH").unwrap_or_default();
    std::env::split_paths(&dirs).any(|dir| can_run(&dir.join(program)))
}

/// Queries the servers of `--engine-url`. A single one completes `config`, as at startup.
pub(super) async fn check_remote(config: &mut Config) -> Vec<Finding> {
    if config.listed_servers.is_empty() {
        return check_server(config).await;
    }

    let mut findings = Vec::new();
    let mut urls = Vec::new();
    for source in &config.listed_servers {
        match expand(config, source).await {
            Ok(found) => urls.extend(found),
            Err(error) => findings.push(Finding::error(
                "engine",
                format!("{source}: {error}; check the name and that its servers are ready"),
            )),
        }
    }

    let config = &*config;
    let check = async |url| {
        let mut config = config.clone();
        config.remote_engine.as_mut()?.url = url;
        Some(Box::pin(check_server(&mut config)).await)
    };
    let checks = join_all(urls.into_iter().unique_by(ToString::to_string).map(check));
    for finding in checks.await.into_iter().flatten().flatten() {
        // Servers with the same flags get the same warnings.
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    }
    findings
}

async fn expand(config: &Config, source: &ServerSource) -> Result<Vec<ServerUrl>, LookupError> {
    match source {
        ServerSource::Url(url) => Ok(vec![url.clone()]),
        ServerSource::Dns(name) => {
            let addresses = look_up(name, config.resolve_host).await?;
            Ok(Vec::from_iter(
                addresses.into_iter().map(|it| name.at_address(it)),
            ))
        }
    }
}

async fn check_server(config: &mut Config) -> Vec<Finding> {
    let Some(server) = config.remote_engine.clone().filter(|_| config.roles.worker) else {
        return Vec::new();
    };

    let url = &server.url;
    let metadata = match query_server(&server, config.engine.server_kind()).await {
        Ok(metadata) => metadata,
        Err(DiscoveryError::NotReady(reason)) => {
            let message = format!("{url}: {reason}; start the engine, or correct --engine-url");
            return vec![Finding::error("engine", message)];
        }
        Err(error) => return vec![Finding::error("engine", format!("{url}: {error}"))],
    };

    let mut findings = vec![match engine_discovery::apply(config, &metadata) {
        Ok(()) => Finding::ok("engine", format!("{} at {url}", metadata.kind)),
        Err(error) => Finding::error("engine", error),
    }];

    let warnings = metadata.warnings.iter();
    findings.extend(warnings.map(|warning| Finding::warning("engine-flags", warning)));

    if metadata.kind.publishes_kv_events()
        && !metadata.is_pooling
        && config.listed_servers.is_empty()
    {
        findings.extend(check_kv_events(&server).await);
    }
    findings.extend(check_connector(config));
    findings
}

async fn check_kv_events(server: &ServerOptions) -> Vec<Finding> {
    if server.events.is_none() {
        let message = "routers can only approximate the engine's cache; start the engine with --kv-events-config, and pass --kv-events-endpoint";
        return vec![Finding::warning("kv-events", message)];
    }
    let endpoints = [
        ("--kv-events-endpoint", &server.events),
        ("--kv-events-replay-endpoint", &server.replay),
    ];
    let mut findings = Vec::new();
    for (flag, endpoint) in endpoints {
        let Some(endpoint) = endpoint else { continue };
        findings.push(match connect(endpoint).await {
            Ok(()) => Finding::ok("kv-events", format!("{endpoint} accepts connections")),
            Err(error) => Finding::error(
                "kv-events",
                format!("cannot connect to {endpoint}: {error}; make {flag} match the engine's --kv-events-config"),
            ),
        });
    }
    findings
}

async fn connect(endpoint: &ZmqEndpoint) -> io::Result<()> {
    let connecting = async {
        match endpoint {
            ZmqEndpoint::Tcp { host, port } => {
                TcpStream::connect(format!("{host}:{port}")).await.map(drop)
            }
            ZmqEndpoint::Ipc(path) => UnixStream::connect(path).await.map(drop),
        }
    };
    timeout(CONNECT_TIMEOUT, connecting).await?
}

/// Reports settings that have no effect unless the node can access the engine's KV blocks.
fn check_connector(config: &Config) -> Option<Finding> {
    let server = config.remote_engine.as_ref()?;
    if let Some(socket) = &server.connector_socket {
        let dir = std::path::absolute(socket).ok()?.parent()?.to_owned();
        return Some(match access(&dir, Access::WRITE_OK | Access::EXEC_OK) {
            Ok(()) => Finding::ok("kv-connector", "the node can create the connector's socket"),
            Err(error) => Finding::error(
                "kv-connector",
                format!(
                    "cannot write to {}: {error}; create it, or pass another --kv-connector-socket",
                    dir.display()
                ),
            ),
        });
    }

    let setting = if config.worker_role != WorkerRole::Both && server.native_disagg.is_none() {
        "--worker-role without --native-disaggregation"
    } else if config.kv_host_size > 0 || config.kv_disk_dir.is_some() {
        "offloading with --kv-host-size or --kv-disk-dir"
    } else {
        return None;
    };

    let message = format!(
        "{setting} needs the KV connector; install the starling-mesh wheel in the engine's Python environment and start the engine with `starling up -- COMMAND`, or remove the setting"
    );
    Some(Finding::error("kv-connector", message))
}
