//! Derives what a model's chats get from the statuses of its workers. Performs no I/O.

use serde::{Deserialize, Serialize};
use starling_backend_remote::PREFIX_CACHE_OFF;
use starling_protocol::codec::{CodecDifference, CodecReport};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::model::{IN_PROCESS_ARCHITECTURES, PYTHON_ARCHITECTURE};
use starling_protocol::pass_through::ProcessingMode;
use starling_protocol::status::WorkerStatus;

pub(super) const FAILOVER: &str = "failover";
const NEEDS_ROUTES: &str = "run vLLM 0.36 or later with --enable-scale-out and its Python frontend";

/// One feature of a model. Field names are part of the public JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capability {
    /// One word, such as `failover`.
    pub name: String,
    /// Whether every worker provides it.
    pub is_on: bool,
    /// Why it is off, and then the remedy after a semicolon. `None` if it is on.
    pub reason: Option<String>,
}

/// The reason that a feature is off.
type Obstacle = Option<String>;

/// The workers of one model version.
pub(crate) struct Pool<'a> {
    pub(crate) processing: ProcessingMode,
    pub(crate) codec: CodecReport,
    pub(crate) workers: Vec<&'a WorkerStatus>,
}

impl Pool<'_> {
    /// Lists nothing for a model without a remote engine, or one that generates no text.
    pub(crate) fn list_capabilities(&self) -> Vec<Capability> {
        if self.processing == ProcessingMode::Pooling
            || !self.workers.iter().any(|it| is_remote(it))
        {
            return Vec::new();
        }

        let on_all = |check: fn(&WorkerStatus) -> Obstacle| {
            let mut workers = self.workers.iter().copied();
            self.check_token_path().or_else(|| workers.find_map(check))
        };
        let obstacles = [
            ("engine-codec", self.check_engine_codec()),
            ("fast-path", self.check_fast_path()),
            ("exact-routing", on_all(check_events)),
            (FAILOVER, self.check_token_path()),
            ("fast-resume", self.check_fast_resume()),
            ("offloading", on_all(check_offloading)),
            ("kv-transfer", on_all(check_connector)),
            ("disaggregation", on_all(check_disaggregation)),
            ("cached-tokens", self.check_cached_tokens()),
        ];

        let describe = |(name, reason): (&str, Obstacle)| Capability {
            name: name.to_owned(),
            is_on: reason.is_none(),
            reason,
        };
        obstacles.map(describe).into()
    }

    /// Explains why a prefill worker of the pool cannot hand its prompts to any other worker.
    pub(super) fn check_prefill_workers(&self) -> Obstacle {
        let decoders = || self.workers.iter().filter(|it| it.role.can_decode());
        let mut prefillers = self
            .workers
            .iter()
            .filter(|it| it.role == WorkerRole::Prefill);

        prefillers.find_map(|prefiller| {
            if decoders().next().is_none() {
                return Some("no decode worker has its model version; compare the engines' flags and `starling instances`".to_owned());
            }
            let partners = decoders().filter(|it| it.native_group == prefiller.native_group);
            let Some(obstacle) = partners.map(|it| check_disaggregation(it)).min() else {
                return Some("no decode worker has its way to transfer blocks; give both the same KV connector and --native-disaggregation".to_owned());
            };
            self.check_token_path().or(check_disaggregation(prefiller)).or(obstacle)
        })
    }

    fn check_engine_codec(&self) -> Obstacle {
        if self.codec.renders_prompts {
            return Some("the engine renders prompts but has no route that parses tokens, so the gateway parses them; --processing engine uses the engine's parsers, without failover".to_owned());
        }
        self.check_comparison().or_else(|| {
            (!self.codec.has_token_routes)
                .then(|| format!("the engine has no route that parses tokens; {NEEDS_ROUTES}"))
        })
    }

    fn check_comparison(&self) -> Obstacle {
        let reason =
            "the gateway's prompts are not compared with the engine's; omit --processing gateway";
        (self.processing == ProcessingMode::Gateway && self.codec == CodecReport::default())
            .then(|| reason.to_owned())
    }

    fn check_fast_path(&self) -> Obstacle {
        let part = match (self.codec.chat_difference, self.codec.tool_difference) {
            (Some(CodecDifference::Prompt), _) => "prompts",
            (_, Some(CodecDifference::Prompt)) => "prompts with tools",
            (Some(CodecDifference::Output), _) => "sampling or parsing",
            (_, Some(CodecDifference::Output)) => "tool calls",
            (None, None) => return self.check_comparison(),
        };
        Some(format!(
            "the gateway differs from the engine in {part}; no action is needed"
        ))
    }

    fn check_fast_resume(&self) -> Obstacle {
        let reason = "an engine runs without Starling's vLLM plugin, so chats that fail over to it stream in bursts; install starling-mesh in vLLM's environment, and list starling in VLLM_PLUGINS if that is set";
        self.check_token_path()
            .or_else(|| self.codec.defers_resumed_parsing.then(|| reason.to_owned()))
    }

    fn check_token_path(&self) -> Obstacle {
        let passes_through = !self.codec.can_render()
            && self.codec.difference(true) == Some(CodecDifference::Prompt);
        if !passes_through {
            return None;
        }

        // The node's own flags come first, because its operator may not control the engine.
        let reason = if self.processing.has_tokenizer() {
            "the gateway renders them differently from the engine; give the node the engine's template with --chat-template"
        } else {
            "the node has no tokenizer; give it --model with the model's Hugging Face ID or directory, and omit --processing engine"
        };
        Some(format!("chats pass through, because {reason}"))
    }

    fn check_cached_tokens(&self) -> Obstacle {
        let reason = "an engine reports none; give vLLM --enable-prompt-tokens-details, or read the hits in the engine's own /metrics";
        let mut workers = self.workers.iter();
        (workers.any(|it| it.omits_cached_tokens)).then(|| reason.to_owned())
    }
}

pub(super) fn is_remote(worker: &WorkerStatus) -> bool {
    // The simulated engine runs in the process too, but does not set the flag, which marks engines
    // that can crash their node.
    let engine = worker.engine.as_str();
    !worker.is_in_process
        && !IN_PROCESS_ARCHITECTURES.contains(&engine)
        && engine != PYTHON_ARCHITECTURE
}

fn check_prefix_cache(worker: &WorkerStatus) -> Obstacle {
    worker
        .prefix_cache_disabled
        .then(|| PREFIX_CACHE_OFF.to_owned())
}

fn check_events(worker: &WorkerStatus) -> Obstacle {
    let reason = match worker.engine_url {
        Some(_) => {
            "a listed server sends no KV events; give it a node of its own, with --kv-events-endpoint"
        }
        None => {
            "a worker gets no KV events; omit --kv-events off, or pass --kv-events-endpoint for a vLLM or SGLang that you start yourself"
        }
    };
    check_prefix_cache(worker).or_else(|| worker.kv_events_disabled.then(|| reason.to_owned()))
}

fn check_connector(worker: &WorkerStatus) -> Obstacle {
    let reason = match worker.kv_connector.as_deref() {
        Some(status) => match status.split_once(": ")? {
            ("write-back" | "plain-saves", _) => return None,
            (_, reason) => reason,
        },
        None if worker.native_group.is_some() => {
            "only the connectors in the engine's command run; omit them to use Starling's"
        }
        None => {
            "an engine runs without Starling's KV connector; install the starling-mesh wheel in its Python environment and start it with `starling up -- COMMAND`, where --dry-run names any obstacle"
        }
    };
    Some(reason.to_owned())
}

fn check_offloading(worker: &WorkerStatus) -> Obstacle {
    let has_own_tier = worker
        .kv_connector
        .iter()
        .any(|it| it.starts_with("engine-tier"));
    check_prefix_cache(worker).or_else(|| check_connector(worker).filter(|_| !has_own_tier))
}

fn check_disaggregation(worker: &WorkerStatus) -> Obstacle {
    check_connector(worker).filter(|_| is_remote(worker) && worker.native_group.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(role: WorkerRole, connector: Option<&str>, group: Option<&str>) -> WorkerStatus {
        WorkerStatus {
            role,
            kv_connector: connector.map(str::to_owned),
            native_group: group.map(str::to_owned),
            ..WorkerStatus::default()
        }
    }

    fn pool(workers: &[WorkerStatus], has_token_routes: bool) -> Pool<'_> {
        Pool {
            processing: ProcessingMode::Auto,
            codec: CodecReport {
                has_token_routes,
                chat_difference: Some(CodecDifference::Prompt),
                ..CodecReport::default()
            },
            workers: workers.iter().collect(),
        }
    }

    fn list_off(pool: &Pool<'_>) -> Vec<String> {
        let capabilities = pool.list_capabilities().into_iter();
        capabilities
            .filter(|it| !it.is_on)
            .map(|it| it.name)
            .collect()
    }

    #[test]
    fn prompts_in_code_cost_only_the_fast_path_if_the_engine_has_token_routes() {
        let workers = [worker(WorkerRole::Both, Some("write-back"), None)];

        assert_eq!(list_off(&pool(&workers, true)), ["fast-path"]);
        assert_eq!(list_off(&pool(&workers, false)).len(), 8);
    }

    #[test]
    fn remedy_for_pass_through_is_a_flag_of_the_node() {
        let workers = [worker(WorkerRole::Both, None, None)];
        for (processing, flag) in [
            (ProcessingMode::Engine, "--model"),
            (ProcessingMode::Auto, "--chat-template"),
        ] {
            let pool = Pool {
                processing,
                ..pool(&workers, false)
            };
            assert!(pool.check_token_path().unwrap().contains(flag));
        }
    }

    #[test]
    fn engine_that_omits_cached_tokens_turns_only_that_off() {
        let workers = [WorkerStatus {
            omits_cached_tokens: true,
            ..worker(WorkerRole::Both, Some("write-back"), None)
        }];
        assert_eq!(
            list_off(&pool(&workers, true)),
            ["fast-path", "cached-tokens"]
        );
    }

    #[test]
    fn one_worker_on_the_engines_tier_keeps_offloading_but_not_transfers() {
        let workers = ["plain-saves: why", "engine-tier: why"]
            .map(|it| worker(WorkerRole::Both, Some(it), None));
        assert_eq!(
            list_off(&pool(&workers, true)),
            ["fast-path", "kv-transfer", "disaggregation"]
        );
    }

    #[test]
    fn engine_without_a_prefix_cache_has_no_cache_to_route_to_or_offload() {
        let workers = [WorkerStatus {
            prefix_cache_disabled: true,
            ..worker(WorkerRole::Both, Some("write-back"), None)
        }];
        assert_eq!(
            list_off(&pool(&workers, true)),
            ["fast-path", "exact-routing", "offloading"]
        );
    }

    #[test]
    fn simulated_workers_need_no_connector() {
        let workers = [WorkerRole::Prefill, WorkerRole::Decode].map(|role| WorkerStatus {
            engine: "simulated".to_owned(),
            ..worker(role, None, None)
        });
        let mut pool = pool(&workers, false);
        pool.codec = CodecReport::default();

        assert_eq!(pool.list_capabilities(), []);
        assert_eq!(pool.check_prefill_workers(), None);
    }

    #[test]
    fn prefill_worker_needs_a_decode_worker_with_the_same_transfer() {
        let [own, nixl, neither] = [
            (Some("write-back"), None),
            (None, Some("nixl")),
            (None, None),
        ];
        for (prefill, decode, is_usable) in [
            (own, own, true),
            (nixl, nixl, true),
            (nixl, own, false),
            (own, neither, false),
            (neither, own, false),
        ] {
            let workers = [
                worker(WorkerRole::Prefill, prefill.0, prefill.1),
                worker(WorkerRole::Decode, decode.0, decode.1),
            ];
            assert_eq!(
                pool(&workers, true).check_prefill_workers().is_none(),
                is_usable
            );
        }
    }
}
