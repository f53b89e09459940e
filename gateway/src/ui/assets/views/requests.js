// The latest requests that match the filter in the URL, each linked to its timeline.

import { fetchData } from "../api.js";
import { badge, empty, h, heading, meter, patch, patchOptions, table } from "../dom.js";
import { DASH, formatAge, formatInteger, formatMs, formatPercent } from "../format.js";

const MAX_ROWS = 50;
const MAX_SESSIONS = 10;
const STATUSES = ["running", "completed", "stopped", "failed"];
const SLOW_SECS = ["1", "5", "30"];

function workerCell({ worker, kv_transfer: transfer, outcome }) {
  return [
    worker || DASH,
    transfer && h("small", {}, `${transfer.remote_prefill ? "prefill on" : "prefix from"} ${transfer.from}`),
    outcome?.resumed > 0 && h("small", { class: "warning" }, "after failover"),
  ];
}

function cachedCell({ outcome, prompt_tokens }) {
  if (outcome?.cached_tokens == null || !prompt_tokens) return null;
  const ratio = outcome.cached_tokens / prompt_tokens;
  return meter(ratio, formatPercent(ratio));
}

const statusCell = ({ status, error }) => [
  status === "stopped" ? status : badge(status),
  error && h("small", { class: "medium", title: error.reason }, error.code),
];

const COLUMNS = [
  { title: "Request", cell: ({ request }) => h("a", { class: "id", href: `#why/${request}` }, request.slice(0, 8)) },
  { title: "Age", class: "number medium", cell: ({ ago_ms }) => formatAge(ago_ms / 1000) },
  { title: "Model", class: "wide", cell: ({ model }) => model || null },
  { title: "Tenant", class: "wide", cell: ({ tenant }) => tenant || null },
  { title: "Key", class: "wide", cell: ({ key }) => key || null },
  { title: "Worker", class: "medium", cell: workerCell },
  { title: "Status", cell: statusCell },
  { title: "Prompt", class: "number medium", cell: ({ prompt_tokens }) => formatInteger(prompt_tokens) },
  { title: "Cached", class: "medium", cell: cachedCell },
  { title: "Output", class: "number wide", cell: ({ outcome }) => formatInteger(outcome?.output_tokens) },
  { title: "Waited", class: "number wide", cell: ({ waited_ms }) => formatMs(waited_ms || null) },
  { title: "TTFT", class: "number", cell: ({ outcome }) => formatMs(outcome?.ttft_ms) },
  { title: "Total", class: "number", cell: ({ outcome }) => formatMs(outcome?.total_ms) },
];

function hitRateCell({ session }) {
  const ratio = session.cached_tokens / session.prompt_tokens;
  return meter(ratio, formatPercent(ratio));
}

const sessionLink = ({ request, session: { name } }) =>
  h("a", { class: "id", href: `#why/${request}`, title: name }, name.length > 20 ? `${name.slice(0, 8)}…${name.slice(-8)}` : name);

const SESSION_COLUMNS = [
  { title: "Session", cell: sessionLink },
  { title: "Tenant", class: "wide", cell: ({ tenant }) => tenant || null },
  { title: "Worker", class: "medium", cell: ({ worker }) => worker },
  { title: "Turns", class: "number", cell: ({ session }) => formatInteger(session.turn) },
  { title: "Prompt", class: "number medium", cell: ({ prompt_tokens }) => formatInteger(prompt_tokens) },
  { title: "Hit rate", class: "medium", cell: hitRateCell },
  { title: "Last pause", class: "number wide", cell: ({ session }) => formatMs(session.pause_ms) },
  { title: "Waited", class: "number", cell: ({ session }) => formatMs(session.total_waited_ms || null) },
];

/** Returns the latest request of each session that has returned, those that waited longest first. */
function latestTurns(rows) {
  const latest = new Map();
  for (const row of rows.filter(({ session }) => session?.turn > 1)) {
    const key = JSON.stringify([row.model, row.tenant, row.session.name]);
    if (!latest.has(key)) latest.set(key, row);
  }
  return [...latest.values()].sort((a, b) => b.session.total_waited_ms - a.session.total_waited_ms);
}

export function createRequestsView() {
  const list = h("div", { class: "card" });
  const sessions = h("div", { class: "card", "aria-label": "Sessions", hidden: true });
  const select = (label, ...options) => h("select", { "aria-label": label, onchange: navigate }, options);
  const slowOptions = SLOW_SECS.map((value) => h("option", { value }, `TTFT over ${value} s`));
  const controls = {
    status: select("Status"),
    tenant: select("Tenant"),
    model: select("Model"),
    "slow-ttft": select("Slowness", h("option", { value: "" }, "Any TTFT"), slowOptions),
  };
  // A filter narrows the rows, and must not narrow the choices.
  const seen = { tenant: new Set(), model: new Set() };

  const input = h("input", {
    type: "search",
    placeholder: "x-request-id or response ID",
    pattern: ".*\\S.*",
    required: true,
    "aria-label": "Request ID",
  });
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = `why/${encodeURIComponent(input.value.trim())}`;
  };
  const search = h("form", { onsubmit }, input, h("button", {}, "Open"));

  function navigate() {
    const chosen = Object.entries(controls).filter(([, { value }]) => value !== "");
    location.hash = `requests/${new URLSearchParams(chosen.map(([name, { value }]) => [name, value]))}`;
  }

  function renderControls(rows, filter) {
    for (const [name, values] of Object.entries(seen)) {
      for (const value of [filter.get(name), ...rows.map((row) => row[name])]) values.add(value);
      patchOptions(controls[name], `All ${name}s`, [...values]);
    }
    patchOptions(controls.status, "All statuses", STATUSES);
    for (const [name, control] of Object.entries(controls)) control.value = filter.get(name) ?? "";
  }

  // A link must not change while the user is about to follow it.
  const isHeld = () => [sessions, list].some((card) => card.querySelector("a:hover, a:focus-visible"));
  let shownArgument = null;

  return {
    element: h(
      "div",
      { class: "stack" },
      heading("Requests", "The latest requests of all gateways.", ...Object.values(controls), search),
      sessions,
      list,
    ),
    isHeld,
    load(argument = "") {
      const query = new URLSearchParams(argument);
      if (query.get("status") === "failed") query.set("failed", true);
      return fetchData(`requests?${query}`);
    },
    render({ requests }, argument = "") {
      if (argument === shownArgument && isHeld()) return;
      shownArgument = argument;
      const filter = new URLSearchParams(argument);
      renderControls(requests, filter);

      const matching = requests.filter(({ status }) => status === (filter.get("status") ?? status));
      const placeholder =
        filter.size > 0
          ? empty("Nothing matches the filter")
          : empty("No requests yet", "Send one from the ", h("a", { href: "#chat" }, "chat"), ".");
      patch(list, matching.length > 0 ? table(COLUMNS, matching.slice(0, MAX_ROWS)) : placeholder);

      const turns = latestTurns(matching);
      sessions.hidden = turns.length === 0;
      patch(sessions, turns.length > 0 ? table(SESSION_COLUMNS, turns.slice(0, MAX_SESSIONS)) : []);
    },
  };
}
