# Run with `promtool test rules alerts.test.yaml`. Each alert has a case that fires and one that does not.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'starling_gossip_members{job="s", instance="a"}', values: 3x10 stale}
      - {series: 'up{job="s", instance="a"}', values: 1x10 0x30}
      - {series: 'up{job="other", instance="b"}', values: 0x40}
    alert_rule_test:
      - alertname: StarlingNodeDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s, instance: a}
            exp_annotations:
              summary: "a cannot be scraped. Check its process and its log."
  - interval: 1m
    input_series:
      - {series: 'starling_gossip_members{job="s", instance="a"}', values: 3x10 stale}
      - {series: 'up{job="s", instance="a"}', values: 1x10 1x30}
      - {series: 'up{job="other", instance="b"}', values: 0x40}
    alert_rule_test: [{alertname: StarlingNodeDown, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_gateway_requests_total{job="s", route="completions", class="2xx"}', values: 0+100x40}
      - {series: 'starling_gateway_requests_total{job="s", route="completions", class="5xx"}', values: 0+10x40}
    alert_rule_test:
      - alertname: StarlingHighErrorRate
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: s}
            exp_annotations:
              summary: "More than 5% of requests fail. Run `starling status` and check the gateway log."
  - interval: 1m
    input_series:
      - {series: 'starling_gateway_requests_total{job="s", route="completions", class="2xx"}', values: 0+100x40}
      - {series: 'starling_gateway_requests_total{job="s", route="completions", class="5xx"}', values: 0+1x40}
    alert_rule_test: [{alertname: StarlingHighErrorRate, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_gateway_ttft_seconds_bucket{job="s", le="1"}', values: 0+30x40}
      - {series: 'starling_gateway_ttft_seconds_bucket{job="s", le="10"}', values: 0+100x40}
      - {series: 'starling_gateway_ttft_seconds_bucket{job="s", le="+Inf"}', values: 0+100x40}
    alert_rule_test:
      - alertname: StarlingHighTimeToFirstToken
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s}
            exp_annotations:
              summary: "The 95th percentile of TTFT exceeds 5 s. Check the queue time and the cache miss reasons."
  - interval: 1m
    input_series:
      - {series: 'starling_gateway_ttft_seconds_bucket{job="s", le="1"}', values: 0+99x40}
      - {series: 'starling_gateway_ttft_seconds_bucket{job="s", le="10"}', values: 0+100x40}
      - {series: 'starling_gateway_ttft_seconds_bucket{job="s", le="+Inf"}', values: 0+100x40}
    alert_rule_test: [{alertname: StarlingHighTimeToFirstToken, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_gateway_itl_seconds_bucket{job="s", le="0.05"}', values: 0+30x40}
      - {series: 'starling_gateway_itl_seconds_bucket{job="s", le="0.5"}', values: 0+100x40}
      - {series: 'starling_gateway_itl_seconds_bucket{job="s", le="+Inf"}', values: 0+100x40}
    alert_rule_test:
      - alertname: StarlingHighInterTokenLatency
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s}
            exp_annotations:
              summary: "The 95th percentile of ITL exceeds 250 ms. Add workers, or disaggregate prefill."
  - interval: 1m
    input_series:
      - {series: 'starling_gateway_itl_seconds_bucket{job="s", le="0.05"}', values: 0+99x40}
      - {series: 'starling_gateway_itl_seconds_bucket{job="s", le="0.5"}', values: 0+100x40}
      - {series: 'starling_gateway_itl_seconds_bucket{job="s", le="+Inf"}', values: 0+100x40}
    alert_rule_test: [{alertname: StarlingHighInterTokenLatency, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_router_queue_rejected_total{job="s", instance="a"}', values: 0+60x40}
    alert_rule_test:
      - alertname: StarlingLoadShedding
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s}
            exp_annotations:
              summary: "Router queues reject requests. Add workers; `starling plan` says how many."
  - interval: 1m
    input_series:
      - {series: 'starling_router_queue_rejected_total{job="s", instance="a"}', values: 0+1x40}
    alert_rule_test: [{alertname: StarlingLoadShedding, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_engine_up{job="s", instance="a"}', values: 0x40}
    alert_rule_test:
      - alertname: StarlingEngineDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: s, instance: a}
            exp_annotations:
              summary: "The engine behind a is unreachable or stalled. Check its log."
  - interval: 1m
    input_series:
      - {series: 'starling_engine_up{job="s", instance="a"}', values: 0x2 1x38}
    alert_rule_test: [{alertname: StarlingEngineDown, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_kv_connector_up{job="s", instance="a"}', values: 0x40}
    alert_rule_test:
      - alertname: StarlingKvConnectorDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s, instance: a}
            exp_annotations:
              summary: "The KV connector of a is not registered, so KV transfer and offloading are off."
  - interval: 1m
    input_series:
      - {series: 'starling_kv_connector_up{job="s", instance="a"}', values: 1x40}
    alert_rule_test: [{alertname: StarlingKvConnectorDown, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_kv_connector_copy_failures_total{job="s", instance="a", kind="load"}', values: 0+1x40}
    alert_rule_test:
      - alertname: StarlingKvCopiesFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s, instance: a}
            exp_annotations:
              summary: "Copies between the engine and the host cache of a keep failing. Look for Xid errors in the kernel log."
  - interval: 1m
    input_series:
      - {series: 'starling_kv_connector_copy_failures_total{job="s", instance="a", kind="load"}', values: 0x27 3x12}
    alert_rule_test: [{alertname: StarlingKvCopiesFailing, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_router_workers_ejected{job="s", instance="a"}', values: 1x40}
    alert_rule_test:
      - alertname: StarlingWorkerEjected
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s}
            exp_annotations:
              summary: "A worker keeps failing where its peers succeed. `starling workers` names it."
  - interval: 1m
    input_series:
      - {series: 'starling_router_workers_ejected{job="s", instance="a"}', values: 0x40}
    alert_rule_test: [{alertname: StarlingWorkerEjected, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_worker_remote_kv_requests_total{job="s", outcome="complete"}', values: 0+100x40}
      - {series: 'starling_worker_remote_kv_requests_total{job="s", outcome="recompute_faster"}', values: 0+100x40}
      - {series: 'starling_worker_remote_kv_requests_total{job="s", outcome="failed"}', values: 0+50x40}
    alert_rule_test:
      - alertname: StarlingKvTransfersFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s}
            exp_annotations:
              summary: "More than 10% of KV transfers fall back to recomputing. Check the network between workers."
  - interval: 1m
    input_series:
      - {series: 'starling_worker_remote_kv_requests_total{job="s", outcome="complete"}', values: 0+100x40}
      - {series: 'starling_worker_remote_kv_requests_total{job="s", outcome="recompute_faster"}', values: 0+100x40}
      - {series: 'starling_worker_remote_kv_requests_total{job="s", outcome="failed"}', values: 0+1x40}
    alert_rule_test: [{alertname: StarlingKvTransfersFailing, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_kv_tier_errors_total{job="s", instance="a"}', values: 0+1x40}
    alert_rule_test:
      - alertname: StarlingKvTierErrors
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s, instance: a}
            exp_annotations:
              summary: "a cannot read or write offloaded KV blocks. Check the disk under --kv-disk-dir."
  - interval: 1m
    input_series:
      - {series: 'starling_kv_tier_errors_total{job="s", instance="a"}', values: 3x40}
    alert_rule_test: [{alertname: StarlingKvTierErrors, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_actor_restarts_total{job="s", instance="a"}', values: 0+1x40}
    alert_rule_test:
      - alertname: StarlingActorRestarting
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s, instance: a}
            exp_annotations:
              summary: "Actors on a restart repeatedly. Run `starling actors`."
  - interval: 1m
    input_series:
      - {series: 'starling_actor_restarts_total{job="s", instance="a"}', values: 1x20 2x20}
    alert_rule_test: [{alertname: StarlingActorRestarting, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_gossip_members{job="s", instance="a"}', values: 3x40}
      - {series: 'starling_gossip_members{job="s", instance="b"}', values: 1x40}
    alert_rule_test:
      - alertname: StarlingMembershipDisagreement
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s}
            exp_annotations:
              summary: "Nodes disagree on the cluster size, which suggests a partition. Compare `starling nodes` on each."
  - interval: 1m
    input_series:
      - {series: 'starling_gossip_members{job="s", instance="a"}', values: 3x40}
      - {series: 'starling_gossip_members{job="s", instance="b"}', values: 3x40}
    alert_rule_test: [{alertname: StarlingMembershipDisagreement, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_planner_load_ratio{job="s", model="m"}', values: 1.5x40}
    alert_rule_test:
      - alertname: StarlingUnderprovisioned
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s, model: m}
            exp_annotations:
              summary: "m needs more workers than it has. Run `starling plan`."
  - interval: 1m
    input_series:
      - {series: 'starling_planner_load_ratio{job="s", model="m"}', values: 0.8x40}
    alert_rule_test: [{alertname: StarlingUnderprovisioned, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_router_quarantined_requests{job="s", instance="a"}', values: 1x40}
    alert_rule_test:
      - alertname: StarlingRequestQuarantined
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s}
            exp_annotations:
              summary: "A request has crashed several engines. `starling quarantine` lists it."
  - interval: 1m
    input_series:
      - {series: 'starling_router_quarantined_requests{job="s", instance="a"}', values: 0x40}
    alert_rule_test: [{alertname: StarlingRequestQuarantined, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_router_confined_tenants{job="s", instance="a"}', values: 1x40}
    alert_rule_test:
      - alertname: StarlingTenantConfined
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s}
            exp_annotations:
              summary: "A tenant had requests on half of a model's engines when they crashed. `starling quarantine` lists it."
  - interval: 1m
    input_series:
      - {series: 'starling_router_confined_tenants{job="s", instance="a"}', values: 0x40}
    alert_rule_test: [{alertname: StarlingTenantConfined, eval_time: 30m, exp_alerts: []}]
  - interval: 1m
    input_series:
      - {series: 'starling_log_lines_dropped_total{job="s", instance="a"}', values: 0+10x40}
    alert_rule_test:
      - alertname: StarlingLogLinesDropped
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: s, instance: a}
            exp_annotations:
              summary: "The log of a is not read fast enough, and lines are lost."
  - interval: 1m
    input_series:
      - {series: 'starling_log_lines_dropped_total{job="s", instance="a"}', values: 5x40}
    alert_rule_test: [{alertname: StarlingLogLinesDropped, eval_time: 30m, exp_alerts: []}]
