// The latest routing decisions, each linked to its request's timeline.

import { fetchData } from "../api.js";
import { badge, empty, h, heading, meter, patch, patchOptions, table } from "../dom.js";
import { formatAge, formatInteger, formatMs, formatPercent } from "../format.js";

const MAX_ROWS = 50;
const MAX_SESSIONS = 10;
const STATUSES = ["running", "completed", "stopped", "failed", "preempted"];

function workerCell({ worker, kv_transfer: transfer, outcome }) {
  return [
    worker,
    transfer && h("small", {}, `${transfer.remote_prefill ? "prefill on" : "prefix from"} ${transfer.from}`),
    outcome?.resumed > 0 && h("small", { class: "warning" }, "after failover"),
  ];
}

function cachedCell({ outcome, prompt_tokens }) {
  if (!outcome || prompt_tokens === 0) return null;
  const ratio = outcome.cached_tokens / prompt_tokens;
  return meter(ratio, formatPercent(ratio));
}

const COLUMNS = [
  { title: "Request", cell: ({ request }) => h("a", { class: "id", href: `#why/${request}` }, request.slice(0, 8)) },
  { title: "Age", class: "number medium", cell: ({ ago_ms }) => formatAge(ago_ms / 1000) },
  { title: "Model", class: "wide", cell: ({ model }) => model },
  { title: "Tenant", class: "wide", cell: ({ tenant }) => tenant || null },
  { title: "Worker", cell: workerCell },
  { title: "Status", class: "medium", cell: ({ status }) => (status === "stopped" ? status : badge(status)) },
  { title: "Prompt", class: "number medium", cell: ({ prompt_tokens }) => formatInteger(prompt_tokens) },
  { title: "Cached", class: "medium", cell: cachedCell },
  { title: "Output", class: "number wide", cell: ({ outcome }) => formatInteger(outcome?.output_tokens) },
  { title: "Queued", class: "number wide", cell: ({ waited_ms }) => formatMs(waited_ms || null) },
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
  let rows = [];
  const list = h("div", { class: "card" });
  const sessions = h("div", { class: "card", "aria-label": "Sessions", hidden: true });
  const status = h("select", { "aria-label": "Status", onchange: render });
  const tenant = h("select", { "aria-label": "Tenant", onchange: render });
  const input = h("input", {
    type: "search",
    placeholder: "Request ID (x-request-id)",
    title: "32 hexadecimal digits",
    pattern: "\\s*[0-9a-fA-F]{32}\\s*",
    required: true,
    "aria-label": "Request ID",
  });
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = `why/${input.value.trim().toLowerCase()}`;
  };
  const search = h("form", { onsubmit }, input, h("button", {}, "Open"));

  function render() {
    patchOptions(status, "All statuses", STATUSES);
    patchOptions(tenant, "All tenants", rows.map((row) => row.tenant));
    const matches = (select, value) => select.value === "" || select.value === value;
    const matching = rows.filter((row) => matches(status, row.status) && matches(tenant, row.tenant));
    const placeholder =
      rows.length > 0
        ? empty("Nothing matches the filter")
        : empty("No requests yet", "Send one from the ", h("a", { href: "#chat" }, "chat"), ".");
    patch(list, matching.length > 0 ? table(COLUMNS, matching.slice(0, MAX_ROWS)) : placeholder);

    const turns = latestTurns(matching);
    sessions.hidden = turns.length === 0;
    patch(sessions, turns.length > 0 ? table(SESSION_COLUMNS, turns.slice(0, MAX_SESSIONS)) : []);
  }

  return {
    element: h(
      "div",
      { class: "stack" },
      heading("Requests", "The latest routing decisions of all routers.", status, tenant, search),
      sessions,
      list,
    ),
    load: () => fetchData("requests"),
    render({ requests }) {
      // A link must not change while the user is about to follow it.
      if ([sessions, list].some((card) => card.querySelector("a:hover, a:focus-visible"))) return;
      rows = requests;
      render();
    },
  };
}
