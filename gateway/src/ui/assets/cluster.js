// The cluster state that all views share: nodes, workers and traffic.

import { fetchData } from "./api.js";
import { compareNames } from "./format.js";
import { TrafficHistory } from "./traffic.js";

/** How long a node is reported after it leaves the member list. */
const DEPARTURE_NOTICE_MS = 60_000;

export class Cluster {
  nodes = [];
  instances = [];
  workers = [];
  traffic = new TrafficHistory();
  /** When each recently departed node was first absent, by name. */
  departures = new Map();

  /** Returns the traffic response, whose `missing` field lists the nodes that did not respond. */
  async refresh() {
    const [nodes, instances, routed, traffic] = await Promise.all([
      fetchData("nodes"),
      fetchData("instances"),
      fetchData("workers"),
      this.traffic.refresh(),
    ]);
    this.#recordDepartures(new Set(nodes.map(({ name }) => name)));
    this.nodes = nodes.sort((a, b) => compareNames(a.name, b.name));
    this.instances = instances;
    const stats = new Map(routed.workers.map((row) => [row.worker, row]));
    this.workers = instances
      .filter(({ kind }) => kind === "worker")
      .map((instance) => toWorker(instance, traffic.workers, stats))
      .sort((a, b) => compareNames(a.id, b.id));
    return traffic;
  }

  #recordDepartures(members) {
    for (const { name } of this.nodes) {
      if (!members.has(name)) this.departures.set(name, Date.now());
    }
    for (const [name, at] of this.departures) {
      if (members.has(name) || Date.now() - at > DEPARTURE_NOTICE_MS) this.departures.delete(name);
    }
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
