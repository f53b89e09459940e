// The cluster state that all views share: health, nodes, workers and traffic.

import { fetchData } from "./api.js";
import { compareNames } from "./format.js";
import { TrafficHistory } from "./traffic.js";

export class Cluster {
  nodes = [];
  instances = [];
  workers = [];
  traffic = new TrafficHistory();
  /** What `starling status` shows, once it has been fetched. */
  status = null;

  /** Returns the traffic response, whose `missing` field lists the nodes that did not respond. */
  async refresh() {
    const [status, nodes, instances, routed, traffic] = await Promise.all([
      fetchData("status"),
      fetchData("nodes"),
      fetchData("instances"),
      fetchData("workers"),
      this.traffic.refresh(),
    ]);
    this.status = status;
    this.nodes = nodes.sort((a, b) => compareNames(a.name, b.name));
    this.instances = instances;
    const stats = new Map(routed.workers.map((row) => [row.worker, row]));
    this.workers = instances
      .filter(({ kind }) => kind === "worker")
      .map((instance) => toWorker(instance, traffic.workers, stats))
      .sort((a, b) => compareNames(a.id, b.id));
    return traffic;
  }

  /** Returns whether an engine of `model` leaves the number of cached tokens out of its responses. */
  omitsCachedTokens(model) {
    const capabilities = this.status.models.find(({ name }) => name === model)?.capabilities ?? [];
    return capabilities.some(({ name, is_on }) => name === "cached-tokens" && !is_on);
  }
}

function toWorker(instance, trafficByWorker, statsByWorker) {
  const index = instance.endpoint.match(/worker-(\d+)\//)?.[1] ?? instance.endpoint;
  const id = `${instance.node}/${index}`;
  const { role, engine, epoch: _epoch, phase: _phase, ...rest } = instance.status;
  const { "phase-reason": phaseReason, "kv-connector": connector, ...status } = rest;
  // The load stays undefined if the worker's node did not respond.
  const load = trafficByWorker[id] && { running: 0, waiting: 0, output_tokens: 0, ...trafficByWorker[id] };
  return {
    ...instance,
    id,
    index,
    engine,
    status,
    load,
    phaseReason,
    connector,
    stats: statsByWorker.get(id),
    role: role === "prefill" || role === "decode" ? role : "aggregated",
    state: workerState(instance, statsByWorker.get(id)),
  };
}

function workerState({ node_state, lifecycle, excluded, status }, stats) {
  if (node_state !== "alive") return node_state;
  if (excluded) return "excluded";
  if (lifecycle !== "serving") return lifecycle === "warming" ? (status.phase ?? lifecycle) : lifecycle;
  if (stats?.ejection) return stats.ejection.is_recovering ? "recovering" : "ejected";
  return stats?.is_slow ? "slow" : lifecycle;
}
