//! `--dry-run`: prints the engine's final command, and what the model would get.

use itertools::Itertools;
use starling_backend_remote::{PREFIX_CACHE_OFF, RankAssignment};
use starling_gateway::ParserChoice;
use starling_managed_engine::EngineLaunch;
use starling_protocol::codec::CodecReport;
use starling_protocol::status::WorkerStatus;

use crate::admin::Pool;
use crate::cli::table;
use crate::config::Config;

/// Stands for the address that an engine group agrees on. From RFC 5737's range for documentation.
const EXAMPLE_RENDEZVOUS: ([u8; 4], u16) = ([192, 0, 2, 1], 29_500);
/// Stands for the address at which the group reaches this node.
const EXAMPLE_NODE_ADDRESS: &str = "192.0.2.2";

pub(crate) fn render(config: &Config, launch: &EngineLaunch) -> String {
    let mut out = table::with_columns(&["capability", "state", "reason"]);
    out.add_rows(list_capabilities(config, launch));

    let warnings = launch.plan().warnings.iter();
    let warnings = warnings.map(|warning| format!("warning: {warning}"));
    let note = "The KV connector and the codecs are checked once the engine runs; see `starling status --all`.";
    let sections = [render_command(launch), table::render(out), note.to_owned()];
    sections.into_iter().chain(warnings).join("\n\n")
}

fn render_command(launch: &EngineLaunch) -> String {
    let plan = launch.plan();
    let rank_args = plan.group.iter().flat_map(|group| {
        let rank = group.rank.unwrap_or(0);
        group.rank_args(RankAssignment {
            rank,
            rendezvous: EXAMPLE_RENDEZVOUS.into(),
        })
    });
    let args = plan
        .argv
        .iter()
        .chain(&plan.added_args)
        .cloned()
        .chain(rank_args);

    let quote = |word: &str| {
        shlex::try_quote(&launch.redact(word))
            .unwrap_or_default()
            .into_owned()
    };
    let variables = plan
        .env
        .iter()
        .map(|(name, value)| format!("{name}={}", quote(value)));
    let addresses = plan
        .group
        .iter()
        .flat_map(|group| group.address_variables());
    let addresses = addresses
        .filter(|name| !plan.env.iter().any(|(known, _)| known == *name))
        .map(|name| format!("{name}={EXAMPLE_NODE_ADDRESS}"));
    variables
        .chain(addresses)
        .chain(args.map(|arg| quote(&arg)))
        .join(" ")
}

fn list_capabilities(config: &Config, launch: &EngineLaunch) -> Vec<[String; 3]> {
    let Some(server) = &config.remote_engine else {
        return Vec::new();
    };
    let plan = launch.plan();
    let connector = if plan.group.iter().any(|group| !group.has_local_ranks) {
        "engine-tier: the ranks of one worker span machines, so it can use only vLLM's own host tier"
    } else {
        "checking"
    };
    let worker = WorkerStatus {
        kv_events_disabled: config.engine_options.kv_events_disabled || !server.has_kv_events(),
        prefix_cache_disabled: plan.warnings.contains(&PREFIX_CACHE_OFF),
        kv_connector: server
            .connector_socket
            .as_ref()
            .map(|_| connector.to_owned()),
        native_group: server.native_disagg.as_ref().map(|it| it.group.clone()),
        ..WorkerStatus::default()
    };

    let named = |name: &str| plan.model_settings[name].as_str().map(str::to_owned);
    let is_compared = server.build_probes.is_some();
    let has_parsers = is_compared
        && plan.has_render_route
        && config.tool_call_parser.or_named(named("tool_call_parser")) != ParserChoice::Auto
        && config.reasoning_parser.or_named(named("reasoning_parser")) != ParserChoice::Auto;
    let pool = Pool {
        processing: server.processing,
        codec: CodecReport {
            has_token_routes: is_compared && plan.has_token_routes,
            renders_prompts: has_parsers && !plan.has_token_routes,
            ..CodecReport::default()
        },
        workers: vec![&worker],
    };

    let may_pass_through = is_compared && !pool.codec.can_render();
    let rows = pool.list_capabilities().into_iter().map(|capability| {
        let (state, reason) = match &capability.reason {
            Some(reason) => ("off", reason.as_str()),
            None if may_pass_through || capability.name == "fast-path" => (
                "unknown",
                "depends on the model's template and parsers, which the node checks once the engine runs",
            ),
            None if pool.codec.has_token_routes && capability.name == "fast-resume" => (
                "unknown",
                "depends on whether vLLM loads Starling's plugin, which comes with the starling-mesh wheel",
            ),
            None => ("on", ""),
        };
        [capability.name.as_str(), state, reason].map(str::to_owned)
    });
    rows.collect()
}
