# Prometheus alert rules. They assume one scrape job per Starling cluster.
# Adjust the two latency thresholds to your service level objectives.
groups:
  - name: starling
    rules:
      - alert: StarlingNodeDown
        expr: up == 0 and on (job, instance) last_over_time(starling_gossip_members[1d])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped. Check its process and its log."
      - alert: StarlingHighErrorRate
        expr: |
          sum by (job) (rate(starling_gateway_requests_total{route!="ui", class="5xx"}[5m]))
            / sum by (job) (rate(starling_gateway_requests_total{route!="ui"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "More than 5% of requests fail. Run `starling status` and check the gateway log."
      - alert: StarlingHighTimeToFirstToken
        expr: histogram_quantile(0.95, sum by (job, le) (rate(starling_gateway_ttft_seconds_bucket[5m]))) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 95th percentile of TTFT exceeds 5 s. Check the queue time and the cache miss reasons."
      - alert: StarlingHighInterTokenLatency
        expr: histogram_quantile(0.95, sum by (job, le) (rate(starling_gateway_itl_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 95th percentile of ITL exceeds 250 ms. Add workers, or disaggregate prefill."
      - alert: StarlingLoadShedding
        expr: sum by (job) (rate(starling_router_queue_rejected_total{reason!~"quarantined|confined"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Router queues reject requests. Add workers; `starling plan` says how many."
      - alert: StarlingEngineDown
        expr: starling_engine_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The engine behind {{ $labels.instance }} is unreachable or stalled. Check its log."
      - alert: StarlingKvConnectorDown
        expr: starling_kv_connector_up == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The KV connector of {{ $labels.instance }} is not registered, so KV transfer and offloading are off."
      - alert: StarlingKvCopiesFailing
        expr: sum by (job, instance) (rate(starling_kv_connector_copy_failures_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Copies between the engine and the host cache of {{ $labels.instance }} keep failing. Look for Xid errors in the kernel log."
      - alert: StarlingWorkerEjected
        expr: max by (job) (starling_router_workers_ejected) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A worker keeps failing where its peers succeed. `starling workers` names it."
      - alert: StarlingRequestQuarantined
        expr: max by (job) (starling_router_quarantined_requests) > 0
        labels: {severity: warning}
        annotations:
          summary: "A request has crashed several engines. `starling quarantine` lists it."
      - alert: StarlingTenantConfined
        expr: max by (job) (starling_router_confined_tenants) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A tenant had requests on half of a model's engines when they crashed. `starling quarantine` lists it."
      - alert: StarlingLogLinesDropped
        expr: rate(starling_log_lines_dropped_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The log of {{ $labels.instance }} is not read fast enough, and lines are lost."
      - alert: StarlingKvTransfersFailing
        expr: |
          sum by (job) (rate(starling_worker_remote_kv_requests_total{outcome!~"complete|recompute_faster"}[5m]))
            / sum by (job) (rate(starling_worker_remote_kv_requests_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 10% of KV transfers fall back to recomputing. Check the network between workers."
      - alert: StarlingKvTierErrors
        expr: sum by (job, instance) (increase(starling_kv_tier_errors_total[15m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot read or write offloaded KV blocks. Check the disk under --kv-disk-dir."
      - alert: StarlingActorRestarting
        expr: sum by (job, instance) (increase(starling_actor_restarts_total[15m])) > 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Actors on {{ $labels.instance }} restart repeatedly. Run `starling actors`."
      - alert: StarlingMembershipDisagreement
        expr: max by (job) (starling_gossip_members) != min by (job) (starling_gossip_members)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Nodes disagree on the cluster size, which suggests a partition. Compare `starling nodes` on each."
      - alert: StarlingUnderprovisioned
        expr: max by (job, model) (starling_planner_load_ratio) > 1.2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.model }} needs more workers than it has. Run `starling plan`."
