// One request: what became of it, its phases on a time axis, its attempts and their routing decisions.

import { fetchData } from "../api.js";
import { badge, card, empty, facts, h, heading, patch, stat, table } from "../dom.js";
import { formatInteger, formatMs, formatPercent, plural, formatSymptom } from "../format.js";

const AXIS_TICKS = [0, 0.5, 1];

const workerName = ({ node, index }) => `${node}/${index}`;

/** Returns the worker that generates the output of a routing decision. */
export const servingWorker = (record) => workerName(record.source?.[0] ?? record.candidates[record.chosen].worker);

const describeTransfer = ({ compute, worker, blocks }) =>
  `${compute ? "prefill on" : "prefix from"} ${workerName(worker)}, ${plural(blocks, "block")}`;

/** Describes where a decision's KV blocks come from, if they come from another worker. */
export const describeSource = ({ source }) => (source ? describeTransfer(source[1]) : null);

/** Returns consecutive phases for `waits`, the first of which begins at `start`. */
function waitPhases(waits, start) {
  return waits.map(({ reason, ms, where }) => {
    start += ms;
    return { kind: "queue", name: `Waiting for ${reason}`, where, start: start - ms, end: start };
  });
}

function attemptPhases(attempt, record) {
  const end = attempt.ended_ms ?? record.duration_ms;
  const waits = [
    ...attempt.waits.map((wait) => ({ ...wait, where: "at the gateway" })),
    ...attempt.route.waits.map((wait) => ({ ...wait, where: `at router ${attempt.router}` })),
  ];
  if (!attempt.worker) {
    const search = { kind: "queue", name: "Waiting for a worker", start: attempt.started_ms, end };
    return attempt.ended_ms === null ? [search] : waitPhases(waits, attempt.started_ms);
  }

  const worker = workerName(attempt.worker);
  const queued = attempt.worker_wait_ms ?? 0;
  const reason = attempt.source ? "its KV blocks and a batch slot" : "a batch slot";
  const where = attempt.source ? describeTransfer(attempt.source) : worker;
  const output = attempt.first_output_ms;
  const start = attempt.sent_ms + queued;
  return [
    ...waitPhases(waits, attempt.started_ms),
    ...waitPhases(queued >= 1 ? [{ reason, ms: queued, where: `at worker ${worker}` }] : [], attempt.sent_ms),
    // Without output, it is unknown whether the engine had begun.
    output === null
      ? { kind: "queue", name: "No output", where: worker, start, end }
      : [
          { kind: "prefill", name: attempt.source ? "Prefill and KV transfer" : "Prefill", where, start, end: output },
          { kind: "decode", name: "Decode", where: worker, start: output, end },
        ],
  ].flat();
}

/** Returns the request's phases, with `start` and `end` in milliseconds since its arrival. */
const phases = (record) => [
  ...waitPhases(record.waits.map((wait) => ({ ...wait, where: "at the gateway" })), 0),
  ...record.attempts.flatMap((attempt) => attemptPhases(attempt, record)),
];

function waterfall(record) {
  const percent = (ms) => `${Math.min(ms / record.duration_ms, 1) * 100}%`;
  const row = ({ kind, name, where, start, end }) =>
    h(
      "li",
      {},
      h("div", {}, name, h("small", {}, where)),
      h(
        "div",
        { class: "span" },
        h("span", { class: kind, style: `left: ${percent(start)}; width: ${percent(Math.max(end - start, 0))}` }),
      ),
      h("div", { class: "number" }, formatMs(Math.max(end - start, 0))),
    );
  const ticks = AXIS_TICKS.map((share) => h("span", {}, formatMs(share * record.duration_ms)));
  const axis = h("li", { "aria-hidden": "true" }, h("div", { class: "axis" }, ticks));
  return h("ol", { class: "waterfall" }, phases(record).map(row), axis);
}

function totals({ tokens, ttft_ms, duration_ms, attempts }) {
  const failovers = attempts.filter(({ purpose }) => purpose === "failover").length;
  const predicted = attempts.find(({ router }) => router)?.route.predicted_ttft_ms;
  const cached =
    tokens.cached === null
      ? "cached tokens unknown"
      : `${formatInteger(tokens.cached)} cached (${formatPercent(tokens.cached / tokens.prompt)})`;
  const itlMs = tokens.output > 1 ? (duration_ms - ttft_ms) / (tokens.output - 1) : null;
  return h(
    "div",
    { class: "card stats" },
    stat("Time to first token", formatMs(ttft_ms), `predicted ${formatMs(predicted)}`),
    stat("Total", formatMs(duration_ms), plural(failovers, "failover"), failovers > 0 ? "warning" : ""),
    stat("Prompt tokens", formatInteger(tokens.prompt), cached),
    stat("Output tokens", formatInteger(tokens.output), `mean ITL ${formatMs(itlMs)}`),
  );
}

function describeStatus({ status, error, http_status }) {
  if (status === "stopped") return "stopped, because the client left";
  const how = http_status >= 400 ? `HTTP ${http_status}` : "in mid-stream";
  return [badge(status), error && ` ${error.code}, ${how}`];
}

const summaryCard = (gateway, record) =>
  card(
    "Summary",
    facts({
      Status: describeStatus(record),
      Reason: record.error?.reason,
      Arrived: `${new Date(record.arrived_at).toLocaleString("en-GB")}, at gateway ${gateway}`,
      Route: record.route && `${record.method} ${record.route}`,
      Model: record.model,
      Client: record.client && record.client + (record.forwarded_for ? `, forwarded for ${record.forwarded_for}` : ""),
      Tenant: record.tenant,
      Key: record.key,
      IDs: [record.request, record.client_request_id, record.response_id]
        .filter(Boolean)
        .map((id) => h("div", { class: "id" }, id)),
      Trace: record.trace_id,
    }),
  );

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

function attemptCard(attempt, index, { attempts, omitted_attempts, tokens }) {
  const { purpose, worker, route, status, reason, source } = attempt;
  // The engine may have cached more than the router knew of.
  const misses = route.cache_misses
    .filter(({ end_token }) => end_token > tokens.cached)
    .map((miss) => ({ ...miss, start_token: Math.max(miss.start_token, tokens.cached) }));
  const title = `Attempt ${index + 1} of ${attempts.length + omitted_attempts}`;
  return card(
    purpose === "start" ? title : `${title}: ${purpose.replace("_", " ")}`,
    facts({
      Worker: worker ? workerName(worker) : "none",
      Status: status === "stopped" ? status : badge(status),
      Reason: reason,
      Session: route.session && `${route.session.name}, turn ${route.session.turn}`,
      "KV transfer": source && describeTransfer(source),
      "Cache miss": misses.length > 0 && misses.map(describeMiss),
    }),
  );
}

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
    Ejected: record.ejections.map(([id, { reason }]) => `${workerName(id)} (${formatSymptom(reason)})`).join(", "),
    Migration: record.migration && `requested to ${workerName(record.migration[0])}`,
  });
  return card(title, details, candidateTable(record));
}

const recordCards = ([gateway, record]) => [
  summaryCard(gateway, record),
  record.attempts.length > 0 && [totals(record), card("Timeline", waterfall(record))],
  record.attempts.map((attempt, index) => attemptCard(attempt, index, record)),
];

function content({ records, decisions, kept_since }) {
  if (records.length + decisions.length > 0) return [records.map(recordCards), decisions.map(decisionCard)];
  const since = kept_since && `The gateways have all records since ${new Date(kept_since).toLocaleString("en-GB")}. `;
  const hint = "A record is kept for a day by default, and only by the gateway that served the request.";
  return h("div", { class: "card" }, empty("No request has this ID", since, hint));
}

const decodeId = (argument = "") => new URLSearchParams(`id=${argument.replaceAll("+", "%2B")}`).get("id");

export function createTimelineView() {
  const element = h("div", { class: "stack" });
  let last = null;
  return {
    element,
    parent: "requests",
    async load(argument) {
      const id = decodeId(argument);
      if (id === "") return { records: [], decisions: [] };
      const response = await fetchData(`why/${encodeURIComponent(id)}`);
      // A busy router forgets a decision within seconds, while the user is still reading it.
      const isForgotten = id === last?.id && response.decisions.length < last.decisions.length;
      last = { ...response, id, decisions: isForgotten ? last.decisions : response.decisions };
      return last;
    },
    render(data, argument) {
      const back = h("a", { href: "#requests" }, "All requests");
      patch(element, heading("Request", h("span", { class: "id" }, decodeId(argument)), back), content(data));
    },
  };
}
