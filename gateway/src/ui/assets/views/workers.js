// Filterable tables of workers, nodes and other instances.

import { fetchData } from "../api.js";
import { badge, card, empty, h, heading, meter, patch, table } from "../dom.js";
import {
  compareNames,
  formatInteger,
  formatLabels,
  formatMs,
  formatNumber,
  formatPercent,
  formatSymptom,
  plural,
} from "../format.js";

const usage = ({ stats }) => stats?.kv_usage;
const errorRate = ({ stats }) => (stats?.requests ? Math.min(stats.errors / stats.requests, 1) : null);
const hitRate = ({ device }) => (device?.lookups && device.hits !== null ? device.hits / device.lookups : null);
const hitRateCell = (worker) => (worker.device?.hits === null ? "unknown" : formatPercent(hitRate(worker)));

const formatTier = ({ tier, blocks, max_blocks, errors }) =>
  `${tier} ${formatPercent(blocks / max_blocks)}${errors ? `, ${plural(errors, "error")}` : ""}`;

function cacheCell(worker) {
  return [
    meter(usage(worker) ?? 0, formatPercent(usage(worker))),
    worker.offloadTiers.map((tier) => h("small", {}, formatTier(tier))),
  ];
}

function stateCell({ state, excluded, phaseReason, connector, stats }) {
  const reason = excluded ?? phaseReason ?? (stats?.ejection && formatSymptom(stats.ejection.reason));
  return [badge(state), reason && h("small", {}, reason), connector && h("small", {}, `KV connector ${connector}`)];
}

const modelCell = ({ model, version }) => [model, version && h("small", { class: "id word" }, version)];

function errorCell(worker) {
  const { errors, requests } = worker.stats ?? {};
  if (!errors) return formatPercent(errorRate(worker));
  return [h("strong", { class: "bad" }, formatPercent(errorRate(worker))), h("small", {}, `${errors} of ${requests}`)];
}

function latencyColumn(title, visibility, field) {
  const value = ({ stats }) => stats?.[field];
  const cell = (worker) =>
    worker.stats?.is_slow ? h("strong", { class: "warning" }, formatMs(value(worker))) : formatMs(value(worker));
  return { title, class: `number ${visibility}`, value, cell };
}

function numberColumn(title, visibility, value, format) {
  return { title, class: `number ${visibility}`, value, cell: (worker) => format(value(worker)) };
}

/** `value` is the sort key. */
const WORKER_COLUMNS = [
  { title: "Worker", value: ({ id }) => id, cell: (row) => [row.id, h("small", {}, formatLabels(row))] },
  { title: "State", value: ({ state }) => state, cell: stateCell },
  { title: "Errors", class: "number", value: errorRate, cell: errorCell },
  latencyColumn("TTFT", "medium", "ttft_ms"),
  latencyColumn("ITL", "medium", "itl_ms"),
  { title: "Role", class: "wide word", value: ({ role }) => role, cell: ({ role }) => role },
  { title: "Model", class: "medium", value: ({ model }) => model ?? "", cell: modelCell },
  numberColumn("Running", "", ({ load }) => load?.running, formatInteger),
  numberColumn("Waiting", "medium", ({ load }) => load?.waiting, formatInteger),
  numberColumn("Tokens/s", "wide", ({ load }) => load?.output_tokens, formatNumber),
  { title: "Hit rate", class: "number medium", value: hitRate, cell: hitRateCell },
  { title: "KV in use", class: "wide", value: usage, cell: cacheCell },
];

const NODE_COLUMNS = [
  { title: "Node", cell: (row) => [row.name, h("small", {}, formatLabels(row))] },
  {
    title: "State",
    cell: ({ state, lifecycle, name_conflict }) => [
      badge(state === "alive" ? lifecycle : state),
      name_conflict && h("small", { class: "bad" }, `name also claimed by ${name_conflict}`),
    ],
  },
  { title: "Roles", cell: ({ roles }) => roles.join(", ") },
  { title: "Cluster address", class: "medium id", cell: ({ address }) => address },
  { title: "HTTP address", class: "wide id", cell: ({ http }) => http },
  { title: "Software", class: "medium", cell: ({ software }) => software },
];

const INSTANCE_COLUMNS = [
  { title: "Endpoint", cell: (row) => [row.endpoint, h("small", {}, formatLabels(row))] },
  { title: "Node", cell: ({ node }) => node },
  { title: "Kind", class: "medium", cell: ({ kind }) => kind },
  { title: "State", cell: ({ lifecycle }) => badge(lifecycle) },
];

const compare = (a, b) => (typeof a === "string" ? compareNames(a, b) : (a ?? -1) - (b ?? -1));

export function createWorkersView(cluster) {
  let tiersByWorker = new Map();
  let sortColumn = WORKER_COLUMNS[0];
  let isDescending = false;
  const filter = h("input", {
    type: "search",
    placeholder: "Filter by name, state, role or label",
    "aria-label": "Filter",
    oninput: render,
  });
  const tables = h("div", { class: "stack" });

  function sortable(column) {
    const onclick = () => {
      isDescending = column === sortColumn ? !isDescending : /number/.test(column.class);
      sortColumn = column;
      render();
    };
    const sort = column === sortColumn && (isDescending ? "descending" : "ascending");
    return { ...column, sort, title: h("button", { onclick }, column.title) };
  }

  function withTiers(worker) {
    const [device, ...offloadTiers] = tiersByWorker.get(worker.id) ?? [];
    return { ...worker, device, offloadTiers };
  }

  function section(title, columns, rows, searchFields) {
    const terms = filter.value.toLowerCase().split(/\s+/);
    const matching = rows.filter((row) => {
      const text = [...searchFields.map((field) => row[field]), formatLabels(row)].join(" ").toLowerCase();
      return terms.every((term) => text.includes(term));
    });
    const count = matching.length === rows.length ? rows.length : `${matching.length} of ${rows.length}`;
    const placeholder = empty(rows.length > 0 ? "Nothing matches the filter" : `No ${title.toLowerCase()}`);
    return card(
      [title, h("span", { class: "count" }, count)],
      matching.length > 0 ? table(columns, matching) : placeholder,
    );
  }

  function render() {
    const order = (a, b) => compare(sortColumn.value(a), sortColumn.value(b)) * (isDescending ? -1 : 1);
    const workers = cluster.workers.map(withTiers).sort(order);
    const others = cluster.instances.filter(({ kind }) => kind !== "worker");
    patch(
      tables,
      section("Workers", WORKER_COLUMNS.map(sortable), workers, ["id", "state", "role", "model", "version"]),
      section("Nodes", NODE_COLUMNS, cluster.nodes, ["name", "state", "lifecycle", "roles", "address"]),
      section("Other instances", INSTANCE_COLUMNS, others, ["endpoint", "node", "kind", "lifecycle"]),
    );
  }

  return {
    element: h(
      "div",
      { class: "stack" },
      heading("Workers and nodes", "Errors cover the last minute, and hit rates the time since engine start.", filter),
      tables,
    ),
    load: () => fetchData("kv"),
    render({ caches }) {
      tiersByWorker = Map.groupBy(caches, ({ worker }) => worker);
      render();
    },
  };
}
