// The cluster map: workers grouped by role and node, with the recent KV transfers between them.

import { fetchData } from "../api.js";
import { badge, card, empty, facts, h, heading, patch, svg, table, toneOf } from "../dom.js";
import { formatAge, formatInteger, formatLabels, formatNumber, plural } from "../format.js";

const TRANSFER_WINDOW_SECS = 30;
const MAX_DRAWN_TRANSFERS = 24;
const MAX_LISTED_TRANSFERS = 8;
/** Larger clusters get smaller cells without text. */
const MAX_LABELED_WORKERS = 40;
/** A lane with more nodes, such as one pod per worker, does not group its workers. */
const MAX_NODE_BOXES = 32;
const LANES = { prefill: "Prefill workers", decode: "Decode workers", aggregated: "Aggregated workers" };

/** Sums the transfers of recent requests by worker pair, largest first. */
function sumTransfers(requests) {
  const recent = requests.filter((request) => request.kv_transfer && request.ago_ms < TRANSFER_WINDOW_SECS * 1000);
  const transfers = recent.map((request) => request.kv_transfer);
  const groups = Map.groupBy(transfers, ({ from, to, remote_prefill, path }) => `${from} ${to} ${remote_prefill} ${path}`);
  return [...groups.values()]
    .map((group) => ({ ...group[0], blocks: group.reduce((sum, { blocks }) => sum + blocks, 0) }))
    .sort((a, b) => b.blocks - a.blocks);
}

const transferKind = (transfer) => (transfer.remote_prefill ? "remote-prefill" : "peer-pull");

const transferLabel = (transfer) =>
  h("small", { class: `key ${transferKind(transfer)}` }, transfer.remote_prefill ? "prefill" : "pull");

const TRANSFER_COLUMNS = [
  { title: "Workers", cell: ({ from, to }) => [from, h("small", {}, `to ${to}`)] },
  { title: "Path", class: "word", cell: ({ path }) => path ?? "staged" },
  { title: "Blocks", class: "number", cell: (transfer) => [formatInteger(transfer.blocks), transferLabel(transfer)] },
];

const nodeBox = (name, state, content) =>
  h("div", { class: `node ${toneOf(state)}` }, h("span", { class: "name", title: name }, name), content);

const lane = (kind, title, count, boxes) =>
  h("div", { class: `lane ${kind}` }, h("h2", {}, title, h("span", { class: "count" }, count)), h("div", {}, boxes));

function frontendLane(nodes) {
  const frontendRoles = ({ roles }) => roles.filter((role) => role !== "worker");
  const frontends = nodes.filter((node) => frontendRoles(node).length > 0);
  const box = (node) =>
    nodeBox(
      node.name,
      node.state,
      h(
        "div",
        {},
        frontendRoles(node).map((role) => h("span", { class: "tag" }, role)),
      ),
    );
  return lane("frontend", "Gateways and routers", frontends.length, frontends.map(box));
}

function workerDetails(worker) {
  return facts({
    State: badge(worker.state),
    Excluded: worker.excluded,
    Role: worker.role,
    Model: worker.model,
    Engine: worker.engine,
    Running: `${formatInteger(worker.load?.running)} of ${formatInteger(worker.capacity)}`,
    Waiting: formatInteger(worker.load?.waiting),
    "Output tokens/s": formatNumber(worker.load?.output_tokens),
    Labels: formatLabels(worker),
  });
}

/** Returns a curve between two cells: vertical between rows, and an arc below them within a row. */
function curve(from, to) {
  const x1 = from.x + from.width / 2;
  const x2 = to.x + to.width / 2;
  if (Math.abs(from.y - to.y) < from.height) {
    const dip = from.bottom + Math.min(24 + Math.abs(x2 - x1) / 8, 56);
    return `M${x1},${from.bottom} C${x1},${dip} ${x2},${dip} ${x2},${to.bottom + 2}`;
  }
  const [y1, y2] = from.y < to.y ? [from.bottom, to.top - 2] : [from.top, to.bottom + 2];
  return `M${x1},${y1} C${x1},${(y1 + y2) / 2} ${x2},${(y1 + y2) / 2} ${x2},${y2}`;
}

const arrowhead = (kind) =>
  svg(
    "marker",
    {
      id: kind,
      class: kind,
      viewBox: "0 0 8 8",
      refX: 7,
      refY: 4,
      markerWidth: 8,
      markerHeight: 8,
      markerUnits: "userSpaceOnUse",
      orient: "auto",
    },
    svg("path", { d: "M0,0 L8,4 L0,8z" }),
  );

export function createMapView(cluster) {
  let transfers = [];
  let selectedId = null;
  const lanes = h("div", { onclick: selectCell, onkeydown: moveFocus });
  const edges = svg("g");
  const overlay = svg("svg", { "aria-hidden": "true" }, arrowhead("remote-prefill"), arrowhead("peer-pull"), edges);
  const sidebar = h("div", { class: "stack sidebar" });
  const cells = () => [...lanes.querySelectorAll("[data-worker]")];
  const shownTransfers = () => transfers.filter(({ from, to }) => !selectedId || [from, to].includes(selectedId));

  function selectCell({ target }) {
    const id = target.closest("[data-worker]")?.dataset.worker ?? null;
    selectedId = id === selectedId ? null : id;
    render();
  }

  // The map is a single tab stop, so that the keyboard can pass hundreds of workers.
  function moveFocus(event) {
    const step = { ArrowLeft: -1, ArrowUp: -1, ArrowRight: 1, ArrowDown: 1 }[event.key];
    const next = cells()[cells().indexOf(event.target) + step];
    if (!next && event.key !== "Escape") return;
    event.preventDefault();
    selectedId = next?.dataset.worker ?? null;
    next?.focus();
    render();
  }

  function workerLanes() {
    const busiest = Math.max(4, ...cluster.workers.map(({ load }) => load?.running ?? 0));
    const cell = ({ id, index, state, load }) => {
      const label = `${id}: ${state}, ${formatInteger(load?.running)} running`;
      const attributes = {
        class: `cell ${toneOf(state)}`,
        style: `--load: ${(load?.running ?? 0) / busiest}`,
        title: label,
        tabindex: -1,
        "aria-label": label,
        "aria-pressed": String(id === selectedId),
        "data-worker": id,
      };
      return h("button", attributes, h("small", {}, `#${index}`), h("strong", {}, formatInteger(load?.running)));
    };
    return Object.entries(LANES).map(([role, title]) => {
      const workers = cluster.workers.filter((worker) => worker.role === role);
      const nodes = [...Map.groupBy(workers, ({ node }) => node)];
      const box = ([node, hosted]) => nodeBox(node, hosted[0].node_state, h("div", {}, hosted.map(cell)));
      const content = nodes.length > MAX_NODE_BOXES ? workers.map(cell) : nodes.map(box);
      return workers.length > 0 && lane(role, title, workers.length, content);
    });
  }

  function renderEdges() {
    const origin = overlay.getBoundingClientRect();
    const boxes = new Map();
    for (const cell of cells()) {
      const { x, y, width, height } = cell.getBoundingClientRect();
      boxes.set(cell.dataset.worker, new DOMRect(x - origin.x, y - origin.y, width, height));
    }
    const drawn = shownTransfers()
      .filter(({ from, to }) => boxes.has(from) && boxes.has(to))
      .slice(0, MAX_DRAWN_TRANSFERS);
    const edge = (transfer) =>
      svg("path", {
        class: `edge ${transferKind(transfer)}`,
        d: curve(boxes.get(transfer.from), boxes.get(transfer.to)),
        "stroke-width": 1 + (1.5 * transfer.blocks) / Math.max(drawn[0].blocks, 1),
        "marker-end": `url(#${transferKind(transfer)})`,
      });
    patch(edges, drawn.map(edge));
  }

  function transferList() {
    const shown = shownTransfers();
    if (shown.length === 0) return empty("No recent transfers", "Remote prefills and peer pulls appear here.");
    const rest = shown.length - MAX_LISTED_TRANSFERS;
    return [
      table(TRANSFER_COLUMNS, shown.slice(0, MAX_LISTED_TRANSFERS)),
      rest > 0 && h("p", { class: "footnote" }, `and ${plural(rest, "smaller transfer")}`),
    ];
  }

  function render() {
    const selected = cluster.workers.find(({ id }) => id === selectedId);
    if (!selected) selectedId = null;
    sidebar.classList.toggle("has-selection", Boolean(selected));
    lanes.className = cluster.workers.length > MAX_LABELED_WORKERS ? "dense" : "";
    const placeholder = empty("No workers", cluster.status.problems.find(({ name }) => name === "worker")?.reason);
    patch(lanes, frontendLane(cluster.nodes), cluster.workers.length > 0 ? workerLanes() : placeholder);
    (lanes.querySelector("[aria-pressed=true]") ?? cells()[0])?.setAttribute("tabindex", 0);
    patch(
      sidebar,
      selected
        ? card(selected.id, workerDetails(selected))
        : card("Worker", h("p", { class: "footnote" }, "Select a worker to see its load and transfers.")),
      card("KV transfers", transferList()),
    );
    renderEdges();
  }

  new ResizeObserver(renderEdges).observe(lanes);
  const legend = h(
    "div",
    { class: "keys" },
    h("span", { class: "key remote-prefill" }, "remote prefill"),
    h("span", { class: "key peer-pull" }, "peer pull"),
    h("span", { class: "key ramp" }, "running requests"),
  );
  return {
    element: h(
      "div",
      { class: "stack" },
      heading(
        "Cluster map",
        `KV transfers of the latest requests, up to ${formatAge(TRANSFER_WINDOW_SECS)} old.`,
        legend,
      ),
      h("div", { class: "split" }, h("div", { class: "card map" }, lanes, overlay), sidebar),
    ),
    load: () => fetchData("requests"),
    render({ requests }) {
      transfers = sumTransfers(requests);
      render();
    },
  };
}
