// One request: its phases on a time axis, and the routing decisions behind it.

import { fetchData } from "../api.js";
import { card, empty, facts, h, heading, patch, stat, table } from "../dom.js";
import { formatInteger, formatMs, formatPercent, plural, formatSymptom } from "../format.js";

const AXIS_TICKS = [0, 0.5, 1];

const workerName = ({ node, index }) => `${node}/${index}`;
const durationMs = ({ secs, nanos }) => secs * 1e3 + nanos / 1e6;

/** Returns the worker that generates the output of a routing decision. */
export const servingWorker = (record) => workerName(record.source?.[0] ?? record.candidates[record.chosen].worker);

/** Describes where a decision's KV blocks come from, if they come from another worker. */
export function describeSource({ source }) {
  if (!source) return null;
  const [, { compute, worker, blocks }] = source;
  return `${compute ? "prefill on" : "prefix from"} ${workerName(worker)}, ${plural(blocks, "block")}`;
}

/** Returns the request's phases, with `start` and `end` in milliseconds since its submission. */
function phases(decisions, outcome) {
  const [firstRouter, first] = decisions[0];
  // Decision times of different routers are not comparable.
  const attempts = decisions
    .filter(([router]) => router === firstRouter)
    .map(([, record]) => ({ record, start: first.waited_ms + durationMs(record.at) - durationMs(first.at) }));
  const queue = { kind: "queue", name: "Router queue", where: firstRouter, start: 0, end: first.waited_ms };
  const onWorkers = attempts.flatMap(({ record, start }, index) => {
    const end = attempts[index + 1]?.start ?? outcome.total_ms;
    const worker = servingWorker(record);
    const where = describeSource(record) ?? worker;
    const name = record.source ? "Prefill and KV transfer" : "Prefill";
    return [
      { kind: "prefill", name, where, start, end: Math.min(end, outcome.ttft_ms) },
      { kind: "decode", name: "Decode", where: worker, start: Math.max(start, outcome.ttft_ms), end },
    ].filter((phase) => phase.end > phase.start);
  });
  return [queue, ...onWorkers];
}

function waterfall(decisions, outcome) {
  const percent = (ms) => `${Math.min(ms / outcome.total_ms, 1) * 100}%`;
  const row = ({ kind, name, where, start, end }) =>
    h(
      "li",
      {},
      h("div", {}, name, h("small", {}, where)),
      h(
        "div",
        { class: "span" },
        h("span", { class: kind, style: `left: ${percent(start)}; width: ${percent(end - start)}` }),
      ),
      h("div", { class: "number" }, formatMs(end - start)),
    );
  const ticks = AXIS_TICKS.map((share) => h("span", {}, formatMs(share * outcome.total_ms)));
  const axis = h("li", { "aria-hidden": "true" }, h("div", { class: "axis" }, ticks));
  return h("ol", { class: "waterfall" }, phases(decisions, outcome).map(row), axis);
}

function totals(first, outcome) {
  const { cached_tokens, output_tokens, ttft_ms, total_ms, resumed } = outcome;
  const itlMs = (total_ms - ttft_ms) / (output_tokens - 1);
  return h(
    "div",
    { class: "card stats" },
    stat("Time to first token", formatMs(ttft_ms), `predicted ${formatMs(first.candidates[first.chosen].ttft_ms)}`),
    stat("Total", formatMs(total_ms), plural(resumed, "failover"), resumed > 0 ? "warning" : ""),
    stat(
      "Prompt tokens",
      formatInteger(first.prompt_tokens),
      `${formatInteger(cached_tokens)} cached (${formatPercent(cached_tokens / first.prompt_tokens)})`,
    ),
    stat("Output tokens", formatInteger(output_tokens), `mean ITL ${formatMs(itlMs)}`),
  );
}

const MISS_REASONS = {
  first_seen: () => "no recent prompt starts with the same block",
  diverged: ({ start_token }) => `the prompt diverged from earlier prompts at token ${formatInteger(start_token)}`,
  evicted: () => "computed earlier, but since evicted",
  worker_busy: ({ worker }) => `cached on ${workerName(worker)}, which was busy`,
  worker_ineligible: ({ worker }) => `cached on ${workerName(worker)}, which could not serve this request`,
  offloaded: ({ worker }) => `offloaded on ${workerName(worker)}, but recomputed`,
};

function describeMiss(miss) {
  const reason = MISS_REASONS[miss.reason]?.(miss) ?? miss.reason;
  return h("div", {}, `tokens ${formatInteger(miss.start_token)} to ${formatInteger(miss.end_token)}: ${reason}`);
}

const describeWait = ({ ms, reason }) => h("div", {}, `${formatMs(ms)}, waiting for ${reason}`);

function candidateTable({ candidates, chosen }) {
  const isChosen = (candidate) => candidate === candidates[chosen];
  // A cost term may apply to only some candidates.
  const termNames = new Set(candidates.flatMap(({ terms }) => terms.map(([name]) => name)));
  const termColumn = (name) => ({
    title: name,
    class: "number wide",
    cell: ({ terms }) => new Map(terms).get(name)?.toFixed(1),
  });
  const columns = [
    {
      title: "Candidate",
      cell: (row) => [workerName(row.worker), " ", isChosen(row) && h("span", { class: "tag" }, "chosen")],
    },
    { title: "Hit blocks", class: "number", cell: (row) => formatInteger(row.hit_blocks) },
    { title: "In flight", class: "number", cell: (row) => formatInteger(row.in_flight) },
    { title: "Queued tokens", class: "number medium", cell: (row) => formatInteger(row.queued_tokens) },
    ...[...termNames].map(termColumn),
    { title: "Cost", class: "number", cell: (row) => row.cost?.toFixed(1) },
  ];
  return table(columns, candidates, (candidate) => isChosen(candidate) && "chosen");
}

function decisionCard([router, record], index, decisions) {
  const title = decisions.length > 1 ? `Routing decision ${index + 1} of ${decisions.length}` : "Routing decision";
  const details = facts({
    Router: `${router}, ${record.policy} policy, ${plural(record.workers, "worker")}`,
    Session: record.session && `${record.session.name}, turn ${record.session.turn}`,
    Queued: record.waits?.length > 0 && record.waits.map(describeWait),
    "KV transfer": record.source && `${describeSource(record)}; decode on ${servingWorker(record)}`,
    "Cache miss": record.cache_misses?.length > 0 && record.cache_misses.map(describeMiss),
    Ejected: record.ejections.map(([id, { reason }]) => `${workerName(id)} (${formatSymptom(reason)})`).join(", "),
    Migration: record.migration && `requested to ${workerName(record.migration[0])}`,
  });
  return card(title, details, candidateTable(record));
}

function content({ decisions }) {
  if (decisions.length === 0) {
    const hint = "Each router keeps its last 1,024 decisions per model.";
    return h("div", { class: "card" }, empty("No routing decision found", hint));
  }
  const outcome = decisions.findLast(([, record]) => record.outcome)?.[1].outcome;
  const unfinished = empty("No outcome reported", "The request is still running, or was rejected or lost.");
  return [
    outcome && totals(decisions[0][1], outcome),
    card("Timeline", outcome ? waterfall(decisions, outcome) : unfinished),
    decisions.map(decisionCard),
  ];
}

export function createTimelineView() {
  const element = h("div", { class: "stack" });
  let last = null;
  return {
    element,
    parent: "requests",
    async load(id) {
      if (!/^[0-9a-f]{32}$/.test(id)) return { decisions: [] };
      const response = await fetchData(`why/${id}`);
      // A busy router forgets a decision within seconds, while the user is still reading it.
      if (id !== last?.id || response.decisions.length >= last.decisions.length) last = { ...response, id };
      return last;
    },
    render(data, id) {
      const back = h("a", { href: "#requests" }, "All requests");
      patch(element, heading("Request", h("span", { class: "id" }, id), back), content(data));
    },
  };
}
