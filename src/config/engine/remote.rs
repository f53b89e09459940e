//! Builds and checks the connection options of a remote engine.

use starling_actors::supervision_tree::MAX_WORKERS;
use starling_backend_remote::{GENERIC_SERVER, NativeDisaggOptions, ServerOptions};
use starling_protocol::pass_through::ProcessingMode;

use crate::config::{
    ConfigError, EngineKind, Key, MergedSettings, ServerSource, SettingSource, Settings, require,
};

/// Settings that an in-process engine rejects.
const REMOTE_ONLY: [Key; 7] = [
    Key::engine_url,
    Key::native_disaggregation,
    Key::kv_events_endpoint,
    Key::kv_events_replay_endpoint,
    Key::kv_connector_socket,
    Key::engine_api_key_file,
    Key::engine_ca_file,
];

/// Settings that name a socket or an address of one server, or need its KV connector.
const SINGLE_SERVER_ONLY: [Key; 7] = [
    Key::kv_events_endpoint,
    Key::kv_events_replay_endpoint,
    Key::kv_connector_socket,
    Key::native_bootstrap_address,
    Key::shared_devices,
    Key::kv_host_size,
    Key::kv_disk_dir,
];

/// Returns whether `--engine-url` may name several servers.
pub(crate) fn is_list(settings: &Settings) -> bool {
    let sources = settings.engine_url.as_deref();
    !matches!(sources, None | Some([ServerSource::Url(_)]))
}

/// Returns the items of `--engine-url` if they are a [list](is_list) and the node has workers.
pub(crate) fn listed_servers(
    settings: &Settings,
    merged: &MergedSettings,
) -> Result<Vec<ServerSource>, ConfigError> {
    if !is_list(settings) || !settings.roles.worker {
        return Ok(Vec::new());
    }
    let sources = settings.engine_url.as_deref().unwrap_or_default();
    if sources.len() > MAX_WORKERS {
        return Err(ConfigError::TooManyServers(sources.len()));
    }

    let is_set = |key: &Key| match key {
        Key::kv_host_size => settings.kv_host_size > 0,
        _ => merged.contains_key(key),
    };
    match SINGLE_SERVER_ONLY.into_iter().find(is_set) {
        Some(key) => Err(ConfigError::RequiresSingleServer(key)),
        None => Ok(sources.to_vec()),
    }
}

/// Returns `None` for in-process engines. With several servers, the URL is that of the first.
pub(crate) fn options(
    engine: EngineKind,
    settings: &Settings,
    merged: &MergedSettings,
) -> Result<Option<ServerOptions>, ConfigError> {
    let is_pass_through = settings.processing == ProcessingMode::Engine;
    require(
        !is_pass_through || (settings.tokenizer.is_none() && settings.chat_template.is_none()),
        "with --processing engine, pass --tokenizer and --chat-template to the engine",
    )?;

    let kind = match engine {
        EngineKind::Remote(kind) => kind,
        // Discovery replaces the generic kind if it recognizes the server.
        EngineKind::Auto => GENERIC_SERVER,
        EngineKind::Embedded | EngineKind::Simulated => {
            require(
                !is_pass_through,
                "--processing engine requires a remote engine; pass --engine-url",
            )?;
            let misplaced = REMOTE_ONLY.into_iter().find(|key| merged.contains_key(key));
            return misplaced.map_or(Ok(None), |key| Err(ConfigError::RequiresRemoteEngine(key)));
        }
    };

    let Some(sources @ [first, ..]) = settings.engine_url.as_deref() else {
        return Err(ConfigError::MissingEngineUrl(kind));
    };
    require(
        settings.kv_events_replay_endpoint.is_none() || settings.kv_events_endpoint.is_some(),
        "kv-events-replay-endpoint requires --kv-events-endpoint",
    )?;
    require(
        settings.engine_ca_file.is_none() || sources.iter().any(|it| it.url().is_https()),
        "engine-ca-file requires an https:// address in --engine-url",
    )?;
    require(
        settings.workers == 1 || merged[&Key::workers].source == SettingSource::Default,
        "a remote engine has one worker per data-parallel rank; omit --workers",
    )?;

    Ok(Some(ServerOptions {
        build_probes: (settings.processing != ProcessingMode::Gateway)
            .then_some(starling_gateway::build_probes),
        kind,
        url: first.url().clone(),
        rank: None,
        native_disagg: native_disagg(settings)?,
        events: settings.kv_events_endpoint.clone(),
        replay: settings.kv_events_replay_endpoint.clone(),
        connector_socket: settings.kv_connector_socket.clone(),
        key_file: settings.engine_api_key_file.clone(),
        ca_file: settings.engine_ca_file.clone(),
        pause_timeout: settings.engine_pause_timeout,
        is_managed: false,
        launch_settings: serde_json::Value::Null,
        processing: settings.processing,
        has_revision_moved: None,
        replaced: Default::default(),
    }))
}

fn native_disagg(settings: &Settings) -> Result<Option<NativeDisaggOptions>, ConfigError> {
    let group = settings.native_disaggregation.clone();
    let group = group.filter(|group| group != "off");
    require(
        group.is_some() || settings.native_bootstrap_address.is_none(),
        "native-bootstrap-address requires --native-disaggregation",
    )?;

    Ok(group.map(|group| NativeDisaggOptions {
        group,
        lease: settings.native_lease,
        bootstrap: settings.native_bootstrap_address.clone(),
    }))
}
