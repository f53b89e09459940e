// Requests and tokens over a period, grouped as the URL specifies.

import { fetchData } from "../api.js";
import { empty, h, heading, patch, stat, table } from "../dom.js";
import { formatInteger, formatNumber, formatPercent, plural } from "../format.js";

const MAX_ROWS = 500;
const DAY_MS = 86_400_000;
const DEFAULTS = { by: "tenant", days: "30" };
const GROUPINGS = {
  tenant: "By tenant",
  "tenant,key": "By tenant and key",
  model: "By model",
  "tenant,model": "By tenant and model",
  day: "By day",
};
const PERIODS = { 1: "Today", 7: "7 days", 30: "30 days", 365: "365 days" };

/** Formats a sum that may lack the counts of some requests, or of all. */
function formatTotal({ count, unknown_requests }, format = formatInteger) {
  if (count === null) return "unknown";
  return unknown_requests > 0 ? `≥ ${format(count)}` : format(count);
}

function addUp(rows, field) {
  const sum = (value) => rows.reduce((total, row) => total + value(row[field]), 0);
  const count = sum((total) => total.count ?? 0);
  const unknown_requests = sum((total) => total.unknown_requests);
  return { count: count === 0 && unknown_requests > 0 ? null : count, unknown_requests };
}

const requestsLink = (name) => (row) =>
  row[name] ? h("a", { href: `#requests/${new URLSearchParams({ [name]: row[name] })}` }, row[name]) : null;

const DIMENSIONS = {
  day: { title: "Day", cell: ({ day }) => day },
  tenant: { title: "Tenant", class: "name", cell: requestsLink("tenant") },
  key: { title: "Key", class: "name", cell: ({ key }) => key || null },
  model: { title: "Model", class: "name", cell: requestsLink("model") },
};

const COUNTS = [
  { title: "Requests", class: "number medium", cell: (row) => formatInteger(row.requests) },
  { title: "Failed", class: "number medium", cell: (row) => formatInteger(row.failed) },
  { title: "Prompt", class: "number", cell: (row) => formatTotal(row.prompt_tokens) },
  { title: "Cached", class: "number medium", cell: (row) => formatTotal(row.cached_tokens) },
  { title: "Output", class: "number", cell: (row) => formatTotal(row.output_tokens) },
];

function totals(rows) {
  const sum = (field) => rows.reduce((total, row) => total + row[field], 0);
  const [prompt, cached, output] = ["prompt", "cached", "output"].map((kind) => addUp(rows, `${kind}_tokens`));
  const caveat = ({ unknown_requests }) => unknown_requests > 0 && `not reported for ${plural(unknown_requests, "request")}`;
  const share = `${formatPercent(cached.count / prompt.count)} of the prompt tokens`;
  return h(
    "div",
    { class: "card stats" },
    stat("Requests", formatNumber(sum("requests")), `${formatInteger(sum("failed"))} failed`),
    stat("Prompt tokens", formatTotal(prompt, formatNumber), caveat(prompt)),
    stat("Prefill saved by the cache", formatTotal(cached, formatNumber), caveat(cached) || share),
    stat("Output tokens", formatTotal(output, formatNumber), caveat(output)),
  );
}

function readChoice(argument = "") {
  const chosen = new URLSearchParams(argument);
  const valid = (name, options) => (Object.hasOwn(options, chosen.get(name)) ? chosen.get(name) : DEFAULTS[name]);
  return { by: valid("by", GROUPINGS), days: valid("days", PERIODS) };
}

export function createUsageView() {
  const onchange = () => (location.hash = `usage/${new URLSearchParams({ by: by.value, days: days.value })}`);
  const select = (label, options) =>
    h(
      "select",
      { "aria-label": label, onchange },
      Object.entries(options).map(([value, text]) => h("option", { value }, text)),
    );
  const by = select("Grouping", GROUPINGS);
  const days = select("Period", PERIODS);
  const content = h("div", { class: "stack" });

  return {
    element: h(
      "div",
      { class: "stack" },
      heading("Usage", "Requests that have ended on any gateway. Days are in UTC.", by, days),
      content,
    ),
    load(argument) {
      const choice = readChoice(argument);
      const since = new Date(Date.now() - (choice.days - 1) * DAY_MS).toISOString().slice(0, 10);
      return fetchData(`usage?${new URLSearchParams({ by: choice.by, since })}`);
    },
    render({ usage }, argument) {
      const choice = readChoice(argument);
      by.value = choice.by;
      days.value = choice.days;
      if (usage.length === 0) return patch(content, h("div", { class: "card" }, empty("No usage in this period")));

      const tokens = (row) => row.prompt_tokens.count + row.output_tokens.count;
      const rows = choice.by === "day" ? usage.toReversed() : usage.toSorted((a, b) => tokens(b) - tokens(a));
      const columns = [...choice.by.split(",").map((name) => DIMENSIONS[name]), ...COUNTS];
      const rest = rows.length - MAX_ROWS;
      const footnote = rest > 0 && h("p", { class: "footnote" }, `\`starling usage\` shows ${plural(rest, "more row")}.`);
      patch(content, totals(usage), h("div", { class: "card" }, table(columns, rows.slice(0, MAX_ROWS)), footnote));
    },
  };
}
