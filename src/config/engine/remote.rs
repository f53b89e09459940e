//! Builds and checks the connection options of a remote engine.

use starling_backend_remote::{GENERIC_SERVER, NativeDisaggOptions, ServerOptions};
use starling_protocol::pass_through::ProcessingMode;

use crate::config::{
    ConfigError, EngineKind, Key, MergedSettings, SettingSource, Settings, require,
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

/// Returns `None` for in-process engines.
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

    let Some(url) = settings.engine_url.clone() else {
        return Err(ConfigError::MissingEngineUrl(kind));
    };
    require(
        settings.kv_events_replay_endpoint.is_none() || settings.kv_events_endpoint.is_some(),
        "kv-events-replay-endpoint requires --kv-events-endpoint",
    )?;
    require(
        settings.engine_ca_file.is_none() || url.is_https(),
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
        url,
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
