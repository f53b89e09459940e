// The kinds of keyed actor, one node's supervision tree, and the actors that have restarted anywhere.

import { fetchData } from "../api.js";
import { badge, card, empty, h, heading, patch, table } from "../dom.js";
import { compareNames, formatAge, formatInteger, formatMs, formatNumber, plural } from "../format.js";
import { meanMs } from "../traffic.js";

const KIND_PREFIX = "starling/actors/";
/** Branches with more children start collapsed. */
const MAX_EXPANDED_CHILDREN = 8;
const MAX_LISTED_RESTARTS = 20;

/** Nests actors by path. A branch that only groups others, such as `links`, has no `actor`. */
function buildTree(name, actors) {
  const root = { name, children: new Map() };
  for (const actor of actors) {
    let branch = root;
    for (const segment of actor.path === "root" ? [] : actor.path.split("/")) {
      if (!branch.children.has(segment)) branch.children.set(segment, { name: segment, children: new Map() });
      branch = branch.children.get(segment);
    }
    branch.actor = actor;
  }
  return root;
}

function rowContent({ name, actor, children }) {
  return [
    h(
      "span",
      { class: "name" },
      name,
      children.size > 0 && h("span", { class: "count" }, children.size),
      actor && actor.kind !== name && h("small", {}, actor.kind, actor.owner && `, owned by ${actor.owner}`),
    ),
    actor && [
      h("span", { class: "warning" }, actor.restarts > 0 && plural(actor.restarts, "restart")),
      h("span", { class: "number medium muted" }, `${formatInteger(actor.mailbox_depth)} queued`),
      h("span", { class: "number medium muted" }, `up ${formatAge(actor.uptime_secs)}`),
      badge(actor.state),
    ],
  ];
}

function treeItem(branch, depth = 0) {
  if (branch.children.size === 0) return h("li", {}, h("div", { class: "row" }, rowContent(branch)));
  const children = [...branch.children.values()].sort((a, b) => compareNames(a.name, b.name));
  const details = h(
    "details",
    { open: depth === 0 || children.length <= MAX_EXPANDED_CHILDREN },
    h("summary", { class: "row" }, rowContent(branch)),
    h(
      "ul",
      {},
      children.map((child) => treeItem(child, depth + 1)),
    ),
  );
  return h("li", {}, details);
}

const RESTART_COLUMNS = [
  { title: "Actor", cell: ({ node, path }) => [h("a", { href: `#actors/${node}` }, node), h("small", {}, path)] },
  { title: "Restarts", class: "number", cell: ({ restarts }) => formatInteger(restarts) },
  { title: "Uptime", class: "number", cell: ({ uptime_secs }) => formatAge(uptime_secs) },
];

const callRate = ({ smoothed }, ...outcomes) =>
  formatNumber(outcomes.reduce((sum, outcome) => sum + (smoothed[`actor_calls:${outcome}`] ?? 0), 0));
const meanTime = ({ smoothed }, histogram) => formatMs(meanMs(smoothed, histogram));

const KIND_COLUMNS = [
  { title: "Kind", cell: ({ kind }) => kind },
  { title: "Hosts", class: "number medium", cell: ({ hosts }) => formatInteger(hosts) },
  { title: "Active", class: "number", cell: ({ values }) => formatInteger(values.activations ?? 0) },
  { title: "OK/s", class: "number", cell: (row) => callRate(row, "ok") },
  { title: "Errors/s", class: "number", cell: (row) => callRate(row, "error", "failed") },
  { title: "Canceled/s", class: "number wide", cell: (row) => callRate(row, "cancelled") },
  { title: "Mean queue", class: "number medium", cell: (row) => meanTime(row, "actor_queue") },
  { title: "Mean turn", class: "number medium", cell: (row) => meanTime(row, "actor_turn") },
  { title: "Mean store", class: "number wide", cell: (row) => meanTime(row, "actor_store") },
];

function kindTable({ instances, traffic }) {
  const hosts = instances.filter(({ endpoint }) => endpoint.startsWith(KIND_PREFIX));
  const byKind = Map.groupBy(hosts, ({ endpoint }) => endpoint.slice(KIND_PREFIX.length));
  const kinds = [...byKind.keys()].sort(compareNames);
  const rows = kinds.map((kind) => ({ kind, hosts: byKind.get(kind).length, ...traffic.latest(kind) }));
  return rows.length > 0 ? table(KIND_COLUMNS, rows) : empty("No node hosts keyed actors");
}

export function createActorsView(cluster) {
  const kinds = h("div");
  const picker = h("select", { "aria-label": "Node", onchange: () => (location.hash = `actors/${picker.value}`) });
  const tree = h("ul", { class: "card tree" });
  const restarts = h("div");
  let shownNode;
  return {
    element: h(
      "div",
      { class: "stack" },
      card("Keyed actors", kinds),
      heading("Supervision tree", "Supervisors restart failed actors with exponential backoff.", picker),
      h("div", { class: "split" }, tree, card("Restarts on all nodes", restarts)),
    ),
    load: () => fetchData("actors"),
    render({ actors }, requestedNode) {
      patch(kinds, kindTable(cluster));
      const byNode = Map.groupBy(actors, ({ node }) => node);
      const node = requestedNode || [...byNode.keys()].sort(compareNames)[0];
      const names = [...new Set([node, ...byNode.keys()])].sort(compareNames);
      patch(
        picker,
        names.map((name) => h("option", {}, name)),
      );
      picker.value = node;
      if (node !== shownNode) tree.replaceChildren();
      shownNode = node;
      const placeholder = h("li", {}, empty(`No response from ${node}`));
      patch(tree, byNode.has(node) ? treeItem(buildTree(node, byNode.get(node))) : placeholder);
      const restarted = actors.filter((actor) => actor.restarts > 0).sort((a, b) => a.uptime_secs - b.uptime_secs);
      const list = table(RESTART_COLUMNS, restarted.slice(0, MAX_LISTED_RESTARTS));
      patch(restarts, restarted.length > 0 ? list : empty("No actor has restarted"));
    },
  };
}
