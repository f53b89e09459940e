//! The table of all exported metrics. Label values come from enums or registered names, never from
//! client input.
#![forbid(unsafe_code)]

/// The `tenant` of a series that keeps the final counts of a model's departed tenants, so that the
/// sum over all tenants never decreases. No tenant has this name, because it contains a space.
pub const DEPARTED_TENANTS: &str = "departed tenants";

/// The Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// A monotonically increasing value.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// A distribution in the unit its name ends with.
    Histogram,
}

macro_rules! metrics {
    ($($variant:ident $kind:ident $name:literal $help:literal)*) => {
        /// An exported metric, used as in `metrics::counter!(Metric::X.name())`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Metric { $(#[doc = $help] $variant),* }

        impl Metric {
            /// All metrics, in documentation order.
            pub const ALL: &'static [Metric] = &[$(Metric::$variant),*];

            /// The name on `/metrics`.
            pub const fn name(self) -> &'static str {
                match self { $(Metric::$variant => $name),* }
            }

            /// Counter, gauge or histogram.
            pub const fn kind(self) -> MetricKind {
                match self { $(Metric::$variant => MetricKind::$kind),* }
            }

            /// The Prometheus help text.
            pub const fn help(self) -> &'static str {
                match self { $(Metric::$variant => $help),* }
            }
        }
    };
}

metrics! {
    GatewayRequests Counter "starling_gateway_requests_total" "HTTP requests by `route` and status `class`."
    GatewayModelRequests Counter "starling_gateway_model_requests_total" "Inference requests by `model` and status `class`."
    GatewayRequestsInFlight Gauge "starling_gateway_requests_in_flight" "HTTP requests whose response has not completed."
    GatewayRequestsWaiting Gauge "starling_gateway_requests_waiting" "Requests that wait at the gateway for a model to start, resume or update, or for another attempt."
    GatewayPermitsInUse Gauge "starling_gateway_permits_in_use" "Admission permits in use."
    GatewayResponseStoreBytes Gauge "starling_gateway_response_store_bytes" "Memory used by responses stored for the Responses API."
    GatewayResponseStoreEvictions Counter "starling_gateway_response_store_evictions_total" "Stored responses evicted before they expired."
    GatewayResponseStoreUnreplicated Counter "starling_gateway_response_store_unreplicated_total" "Writes to a stored response that no second gateway confirmed, although there was one."
    GatewayResponseTakeovers Counter "starling_gateway_response_takeovers_total" "Background responses that this gateway continued after another one stopped."
    GatewayTtftSeconds Histogram "starling_gateway_ttft_seconds" "Time to first token (TTFT) by `model`, measured from request arrival."
    GatewayItlSeconds Histogram "starling_gateway_itl_seconds" "Inter-token latency (ITL) by `model`."
    GatewayPromptTokens Counter "starling_gateway_prompt_tokens_total" "Prompt tokens of requests that produced output, by `model` and `tenant`."
    GatewayCachedTokens Counter "starling_gateway_cached_tokens_total" "Prompt tokens reported to clients as cached, by `model` and `tenant`. Excludes those computed by a remote prefill."
    GatewayOutputTokens Counter "starling_gateway_output_tokens_total" "Output tokens by `model` and `tenant`, counted as they arrive."
    GatewayCancelled Counter "starling_gateway_cancelled_total" "Requests cancelled by a client disconnect."
    GatewayIgnoredFields Counter "starling_gateway_ignored_fields_total" "Request fields that were accepted and ignored, by well-known `field` or `other`."
    GatewayCodecRequests Counter "starling_gateway_codec_requests_total" "Generation requests that were served, by `codec`: gateway, engine_parser, engine_renderer, engine or pass_through."
    GatewayFallbacks Counter "starling_gateway_fallbacks_total" "Model output that was repaired or returned as text, and requests that were adapted instead of rejected, by `kind`."
    GatewayRetries Counter "starling_gateway_retries_total" "Requests retried on another worker before the first token."
    GatewayRetriesDenied Counter "starling_gateway_retries_denied_total" "Retries skipped because the retry budget was exhausted."
    GatewayFailovers Counter "starling_gateway_failovers_total" "Request failovers after a worker failure, by `outcome`."
    GatewayRestarts Counter "starling_gateway_restarts_total" "Requests that discarded their unsent output and started again."
    GatewayMigrations Counter "starling_gateway_migrations_total" "Live request migrations by `outcome`."
    GatewayMigrationPauseSeconds Histogram "starling_gateway_migration_pause_seconds" "Time between the source worker's last token and the target worker's first token."
    RouterDecisions Counter "starling_router_decisions_total" "Routing decisions by `outcome`."
    RouterReservations Gauge "starling_router_reservations" "Worker reservations held by in-flight requests."
    RouterRebalanced Counter "starling_router_rebalanced_total" "Migrations requested to rebalance load."
    RouterFallbacks Counter "starling_router_fallbacks_total" "Routing decisions made locally, without the owning router shard."
    RouterQueueDepth Gauge "starling_router_queue_depth" "Requests queued at the router."
    RouterQueueWaitSeconds Histogram "starling_router_queue_wait_seconds" "Queueing time of requests that were dispatched to a worker."
    RouterQueueRejected Counter "starling_router_queue_rejected_total" "Requests rejected or shed by the router queue, by `reason`."
    RouterWorkersEjected Gauge "starling_router_workers_ejected" "Workers that are ejected as outliers, or recovering from that."
    RouterEjections Counter "starling_router_ejections_total" "Ejections of workers by `reason`."
    RouterProbes Counter "starling_router_probes_total" "Requests that compare a worker with a peer, by `target` (`suspect` or `peer`) and `outcome`."
    RouterQuarantinedRequests Gauge "starling_router_quarantined_requests" "Requests that are refused because they crash engines."
    RouterConfinedTenants Gauge "starling_router_confined_tenants" "Tenants that may use only some of a model's workers, because their requests crash engines."
    RouterInterventions Counter "starling_router_interventions_total" "Times that a scheduling `mechanism` acted or, in the `mode` observe, would have."
    RouterPreemptions Counter "starling_router_preemptions_total" "Requests preempted for a higher priority or for another tenant's fair share."
    RouterSessionsWaiting Gauge "starling_router_sessions_waiting" "Sessions that have lost their cache and wait for KV memory."
    RouterSessionWaitSeconds Histogram "starling_router_session_wait_seconds" "Time that a session waited for KV memory, for the turns that did."
    RouterHitBlocksPredicted Counter "starling_router_hit_blocks_predicted_total" "Predicted prefix cache hits in blocks, by `source` (`device`, `host`, `disk` or `peer`)."
    RouterMissedTokens Counter "starling_router_missed_tokens_total" "Prompt tokens predicted to miss the prefix cache, by `reason`."
    PlannerLeaderModels Gauge "starling_planner_leader_models" "Models for which this node is the planner leader."
    PlannerDecisions Counter "starling_planner_decisions_total" "Scaling and role change decisions by `action` and `outcome`."
    PlannerDesiredReplicas Gauge "starling_planner_desired_replicas" "Desired number of workers by `model` and `role`."
    PlannerLoadRatio Gauge "starling_planner_load_ratio" "Ratio of required to available workers by `model`. Above 1 means underprovisioned."
    PlannerHookRuns Counter "starling_planner_hook_runs_total" "Scaling hook runs by `outcome`."
    RateLimitLeases Counter "starling_rate_limit_leases_total" "Quota lease requests by `outcome`. `local_fallback` means no quota owner was reachable."
    RateLimitGrantedTokens Counter "starling_rate_limit_granted_tokens_total" "Tokens granted from the quotas that this node owns."
    RateLimitRejected Counter "starling_rate_limit_rejected_total" "Requests rejected by a tenant's token rate limit."
    IndexBlocks Gauge "starling_index_blocks" "Sampled blocks that workers have published, once per worker and tier."
    IndexEvents Counter "starling_index_events_total" "Changes of sampled blocks applied to the prefix index."
    IndexResyncs Counter "starling_index_resyncs_total" "Snapshots of a worker's cache, one for each connection to the worker."
    IndexBytes Gauge "starling_index_bytes" "An upper bound on the memory of the prefix index."
    IndexRepairs Counter "starling_index_repairs_total" "Blocks on a worker's device or host tier whose KV events were wrong or missing."
    WorkerSequencesRunning Gauge "starling_worker_sequences_running" "Running sequences by `worker`."
    WorkerSequencesWaiting Gauge "starling_worker_sequences_waiting" "Waiting sequences by `worker`."
    WorkerKvBlocksPinned Gauge "starling_worker_kv_blocks_pinned" "KV blocks pinned by active sequences, by `worker`."
    WorkerKvBlocksCached Gauge "starling_worker_kv_blocks_cached" "KV blocks retained in the prefix cache, by `worker`."
    WorkerTokensGenerated Counter "starling_worker_tokens_generated_total" "Output tokens generated, by `worker`."
    WorkerTokensPrefilled Counter "starling_worker_tokens_prefilled_total" "Prompt tokens computed, by `worker`."
    WorkerTokensCached Counter "starling_worker_tokens_cached_total" "Prompt tokens served from the prefix cache or received from another worker, by `worker`."
    WorkerTokensRecomputed Counter "starling_worker_tokens_recomputed_total" "Tokens recomputed for requests that started on another worker, by `worker`."
    WorkerRejected Counter "starling_worker_rejected_total" "Requests rejected by workers, by `reason`."
    WorkerStepSeconds Histogram "starling_worker_step_seconds" "Engine step duration by `worker`."
    WorkerRemoteKvRequests Counter "starling_worker_remote_kv_requests_total" "Requests routed with a remote KV source, by `kind` (`remote_prefill`, `native_prefill` or `pull`) and `outcome`."
    WorkerPrefetches Counter "starling_worker_prefetches_total" "Prefixes loaded ahead of their request, by `reason` (`handover`, `warmup` or `queued`) and `outcome`."
    WorkerPrefetchedBlocks Counter "starling_worker_prefetched_blocks_total" "KV blocks loaded ahead of their request, by `reason`."
    EngineUp Gauge "starling_engine_up" "0 if the remote engine is unreachable, stalled or hung, and 1 otherwise, by `engine`."
    EngineRequests Counter "starling_engine_requests_total" "Requests to the remote engine by `engine` and `outcome`."
    EngineForeignListeners Counter "starling_engine_foreign_listeners_total" "Connections to a managed engine that were abandoned because another program listens on its port."
    EngineResumes Counter "starling_engine_resumes_total" "Sequences with earlier output that were sent to the remote engine, by `method`: `prompt`, `connector` or `regenerate`."
    EngineNativeRecomputes Counter "starling_engine_native_recomputes_total" "Prompts recomputed because natively transferred KV blocks were late or unusable, by `reason`."
    EngineEventsLost Counter "starling_engine_events_lost_total" "KV cache events lost from the remote engine, by `reason`."
    EngineEventBlocksSkipped Counter "starling_engine_event_blocks_skipped_total" "Blocks, or events of an unknown type, skipped in the remote engine's KV events, by `reason`."
    AdapterLoadSeconds Histogram "starling_adapter_load_seconds" "Time for an engine to load a LoRA adapter on demand."
    ReconcileFailures Counter "starling_reconcile_failures_total" "Failed attempts to change an engine, by `kind`: `adapter`, or `engine` for weights and sleep."
    EngineChanges Counter "starling_engine_changes_total" "Changes made to a running engine, by `kind`: `weights`, `adapter`, `pause` or `sleep`."
    EngineWakeSeconds Histogram "starling_engine_wake_seconds" "Time for a sleeping engine to wake, once it has its shared devices."
    KvConnectorUp Gauge "starling_kv_connector_up" "1 if the vLLM KV connector of `worker` is registered and has passed its self-check, and 0 otherwise."
    KvConnectorSelfChecks Counter "starling_kv_connector_self_checks_total" "Self-checks of the vLLM KV connector, by `outcome`."
    KvConnectorCopyFailures Counter "starling_kv_connector_copy_failures_total" "Failed copies between an engine and the host cache, by `kind` (`load`, `save`, `stuck` or `corrupt`)."
    KvConnectorWriteBackBlocks Counter "starling_kv_connector_write_back_blocks_total" "Blocks that left an engine's device, by `outcome`: `saved` in host memory, or `lost` without a copy."
    KvConnectorBlocksPinned Gauge "starling_kv_connector_blocks_pinned" "Host cache blocks in use by requests or transfers, by `worker`."
    KvTierBlocks Gauge "starling_kv_tier_blocks" "Offloaded KV blocks by `worker` and `tier`."
    KvTierLookupBlocks Counter "starling_kv_tier_lookup_blocks_total" "Blocks looked up in the offload tiers after a device cache miss, by `worker`."
    KvTierFetchedBlocks Counter "starling_kv_tier_fetched_blocks_total" "KV blocks loaded from an offload tier, by `worker` and `tier`."
    KvTierStoredBlocks Counter "starling_kv_tier_stored_blocks_total" "KV blocks written to an offload tier, by `worker` and `tier`."
    KvTierDroppedBlocks Counter "starling_kv_tier_dropped_blocks_total" "KV blocks evicted from or rejected by an offload tier, by `worker` and `tier`."
    KvTierErrors Counter "starling_kv_tier_errors_total" "KV blocks with read, write or checksum errors, by `worker` and `tier`."
    KvTierTimeouts Counter "starling_kv_tier_timeouts_total" "Sequences that timed out waiting for an offload tier and recomputed, by `worker`."
    KvTierSkippedBlocks Counter "starling_kv_tier_skipped_blocks_total" "Offloaded blocks not loaded because recomputing was faster or the disk stalled, by `worker` and `reason`."
    TransferOnboardedBlocks Counter "starling_transfer_onboarded_blocks_total" "KV blocks read from disk for another worker or a prefetch, by `outcome` (`disk` or `lost`)."
    TransferLeasesOpen Gauge "starling_transfer_leases_open" "Open KV transfers by `side` (`producer` or `consumer`)."
    TransferLeasesClosed Counter "starling_transfer_leases_closed_total" "Ended KV transfers by `side` and `outcome`."
    TransferPathFailures Counter "starling_transfer_path_failures_total" "Failures of a KV path, each followed by a fallback, by `transport`."
    TransferBytes Counter "starling_transfer_bytes_total" "KV cache bytes received, by `transport`."
    TransferDurationSeconds Histogram "starling_transfer_duration_seconds" "Time that one transfer spent fetching KV blocks, by `transport`."
    TransferBytesPerSecond Gauge "starling_transfer_bytes_per_second" "Estimated throughput of the most recently measured KV path, by `transport`."
    LinksOpen Gauge "starling_links_open" "Open links to other nodes."
    StreamsOpen Gauge "starling_streams_open" "Open inbound and outbound request streams, excluding subscriptions."
    SubscriptionsOpen Gauge "starling_subscriptions_open" "Open long-lived internal streams."
    StreamCreditBytesOutstanding Gauge "starling_stream_credit_bytes_outstanding" "Flow control credit in use on request streams. Each frame counts as at least 16 KiB."
    StreamsBroken Counter "starling_streams_broken_total" "Streams closed without an end frame, by `reason`."
    StreamErrors Counter "starling_stream_errors_total" "Streams that failed in transit, by `kind`."
    SessionsOpen Gauge "starling_sessions_open" "Open actor sessions to other nodes."
    GossipMembers Gauge "starling_gossip_members" "Live cluster members, including this node."
    GossipPackets Counter "starling_gossip_packets_total" "Gossip packets by `direction`."
    GossipPacketsDropped Counter "starling_gossip_packets_dropped_total" "Dropped gossip packets by `reason`."
    SeedsFailing Gauge "starling_seeds_failing" "Seeds whose last DNS lookup or file read failed."
    NameConflicts Counter "starling_name_conflicts_total" "Rejected attempts by another process to use this node's name."
    StaleIncarnationRejected Counter "starling_stale_incarnation_rejected_total" "Messages rejected for referring to an earlier incarnation, by `kind`."
    DiscoveryPulls Counter "starling_discovery_pulls_total" "Discovery requests sent to other nodes, by `outcome`."
    DiscoveryRequests Counter "starling_discovery_requests_total" "Discovery requests received from other nodes, by `kind`."
    DiscoveryErrors Counter "starling_discovery_errors_total" "Streams rejected before sending, based on discovery state, by `kind`."
    BlobsFetched Counter "starling_blobs_fetched_total" "Blob fetches from other nodes by `outcome`."
    BlobBytes Gauge "starling_blob_bytes" "Total size of local and cached blobs."
    TraceSpansExported Counter "starling_trace_spans_exported_total" "Spans sent to the OTLP endpoint, by `outcome`."
    LogLinesDropped Counter "starling_log_lines_dropped_total" "Log lines dropped because standard error was not read fast enough."
    ActorRestarts Counter "starling_actor_restarts_total" "Supervised actor restarts by `kind`."
    SdkRetries Counter "starling_sdk_retries_total" "SDK endpoint calls retried on another instance."
    SdkRequestsInFlight Gauge "starling_sdk_requests_in_flight" "Requests in progress in SDK endpoint handlers."
    SdkActivations Gauge "starling_sdk_activations" "Keyed actors that are active on this node, by `kind`."
    SdkActorCalls Counter "starling_sdk_actor_calls_total" "Requests that application actors have finished, by `kind` and `outcome`. Spawned actors have the kind `sdk`."
    SdkActorQueueSeconds Histogram "starling_sdk_actor_queue_seconds" "Time that a request waits for its turn at an application actor, by `kind`."
    SdkActorTurnSeconds Histogram "starling_sdk_actor_turn_seconds" "Time that an application actor takes for one request, by `kind`."
    SdkActorStoreSeconds Histogram "starling_sdk_actor_store_seconds" "Latency of the durable actors' store, by `kind` and `operation`."
    SdkDeactivations Counter "starling_sdk_deactivations_total" "Application actors that stopped, by `kind` and `reason`."
    SdkHandoversSkipped Counter "starling_sdk_handovers_skipped_total" "Keyed actors activated without an answer from a node that may have hosted them, by `kind`."
    SdkMessagesDropped Counter "starling_sdk_messages_dropped_total" "Undelivered messages to remote actors, by `reason`."
}

impl Metric {
    /// The metrics whose series belong to a model, to one tenant of a model, or to a worker.
    ///
    /// A node exports an owner's series while a handle to any of them exists, and briefly after. An
    /// owner that may be idle must therefore keep one handle.
    pub const SCOPED: &'static [Metric] = &[
        Self::GatewayModelRequests,
        Self::GatewayTtftSeconds,
        Self::GatewayItlSeconds,
        Self::GatewayPromptTokens,
        Self::GatewayCachedTokens,
        Self::GatewayOutputTokens,
        Self::PlannerDesiredReplicas,
        Self::PlannerLoadRatio,
        Self::WorkerSequencesRunning,
        Self::WorkerSequencesWaiting,
        Self::WorkerKvBlocksPinned,
        Self::WorkerKvBlocksCached,
        Self::WorkerTokensGenerated,
        Self::WorkerTokensPrefilled,
        Self::WorkerTokensCached,
        Self::WorkerTokensRecomputed,
        Self::WorkerStepSeconds,
        Self::KvConnectorUp,
        Self::KvConnectorBlocksPinned,
        Self::KvTierBlocks,
        Self::KvTierLookupBlocks,
        Self::KvTierFetchedBlocks,
        Self::KvTierStoredBlocks,
        Self::KvTierDroppedBlocks,
        Self::KvTierErrors,
        Self::KvTierTimeouts,
        Self::KvTierSkippedBlocks,
    ];
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_by_model_tenant_or_worker_are_scoped() {
        for metric in Metric::ALL {
            let labels = ["`model`", "`tenant`", "`worker`"];
            let has_owner = labels.iter().any(|label| metric.help().contains(label));
            assert_eq!(Metric::SCOPED.contains(metric), has_owner, "{metric:?}");
        }
    }

    #[test]
    fn names_are_unique_and_counters_end_in_total() {
        let mut names: Vec<_> = Metric::ALL.iter().map(|m| m.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Metric::ALL.len());
        for metric in Metric::ALL {
            assert_eq!(
                metric.kind() == MetricKind::Counter,
                metric.name().ends_with("_total"),
                "{metric:?}"
            );
        }
    }
}
