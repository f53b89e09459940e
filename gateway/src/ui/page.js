"use strict";
// Cluster dashboard. Polls `/ui/data/*` while the page is visible and renders the responses as tables.
// Cluster data is inserted only as text, never as markup. After a failed poll the tables keep their previous contents.

const POLL_INTERVAL_MS = 2000;
const HEALTHY_STATES = ["alive", "serving", "running", "yes"];
const WARNING_STATES = ["suspect", "draining", "warming", "joining", "restarting", "last resort"];
const ROLE_NAMES = { both: "aggregated", prefill: "prefill", decode: "decode" };

let apiKey = sessionStorage.getItem("starling-key");

class AuthError extends Error {}

async function fetchData(path) {
  const headers = apiKey ? { authorization: `Bearer ${apiKey}` } : {};
  const response = await fetch(`/ui/data/${path}`, { headers, cache: "no-store" });
  if (response.ok) return response.json();
  const body = await response.json().catch(() => null);
  const message = body?.error?.message ?? response.status;
  throw [401, 403].includes(response.status) ? new AuthError(message) : new Error(`${path}: ${message}`);
}

const formatMs = (ms) => (ms == null ? null : `${ms.toFixed(ms < 10 ? 1 : 0)} ms`);
const formatPercent = (ratio) => `${(ratio * 100).toFixed(1)} %`;
const formatCount = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
const formatLabels = (labels) => Object.entries(labels ?? {}).map((pair) => pair.join("=")).join(" ");

function formatAge(seconds) {
  if (seconds < 60) return `${Math.round(seconds)} s`;
  if (seconds < 3600) return `${Math.round(seconds / 60)} min`;
  return `${(seconds / 3600).toFixed(1)} h`;
}

function formatLatency(p50, p99, target) {
  const measured = p50 === null ? "–" : `${Math.round(p50)} / ${Math.round(p99)} ms`;
  return `${measured} (target ${target})`;
}

function formatTier({ tier, blocks, max_blocks, errors }) {
  return `${tier} ${blocks}/${max_blocks}` + (errors ? `, ${formatCount(errors, "error")}` : "");
}

function formatOutcome(outcome) {
  if (!outcome) return "not reported (still running, rejected or lost)";
  return (
    `${outcome.cached_tokens} prompt tokens cached, TTFT ${formatMs(outcome.ttft_ms)}, ` +
    `${outcome.output_tokens} output tokens in ${formatMs(outcome.total_ms)}`
  );
}

const byId = (id) => document.getElementById(id);
const createElement = (tag, properties) => Object.assign(document.createElement(tag), properties);
const createParagraph = (textContent, className = "") => createElement("p", { textContent, className });

// `value` is a string, a number, null or { text, className, href, ratio }.
function createCell(value) {
  const { text, className, href, ratio } = value !== null && typeof value === "object" ? value : { text: value };
  const cell = createElement("td");
  if (typeof text === "number") cell.classList.add("number");
  if (className) cell.classList.add(className);
  if (ratio !== undefined) cell.append(createElement("meter", { value: ratio, title: formatPercent(ratio) }), " ");
  const textContent = String(text ?? "") || "–";
  cell.append(href ? createElement("a", { href, textContent, className: "id" }) : textContent);
  return cell;
}

// Each row maps column headings to cell values. The first row determines the columns.
function createTable(rows, emptyText, chosenIndex) {
  if (rows.length === 0) return createParagraph(emptyText, "muted");
  const table = createElement("table");
  const header = table.createTHead().insertRow();
  const columns = Object.keys(rows[0]);
  for (const column of columns) {
    const value = rows[0][column];
    const className = typeof (value?.text ?? value) === "number" ? "number" : "";
    header.append(createElement("th", { scope: "col", textContent: column, className }));
  }
  const body = table.createTBody();
  rows.forEach((row, index) => {
    const tableRow = body.insertRow();
    if (index === chosenIndex) tableRow.className = "chosen";
    tableRow.append(...columns.map((column) => createCell(row[column])));
  });
  return table;
}

function stateCell(text) {
  if (HEALTHY_STATES.includes(text)) return { text, className: "good" };
  return { text, className: WARNING_STATES.includes(text) ? "warning" : "bad" };
}

function renderSection(id, content, missingNodes = []) {
  const warnings = missingNodes.map(({ node, reason }) =>
    createParagraph(`no response from ${node}: ${reason}`, "warning"),
  );
  byId(id).replaceChildren(...warnings, ...[content].flat());
}

function nodeRow(node) {
  return {
    node: node.name,
    state: stateCell(node.state),
    lifecycle: stateCell(node.lifecycle),
    roles: node.roles.join(", "),
    address: node.address,
    HTTP: node.http,
    instances: node.instances,
    labels: formatLabels(node.labels),
    software: node.software,
  };
}

function workerRow(worker, caches) {
  const index = worker.endpoint.match(/worker-(\d+)\//)?.[1];
  const name = index === undefined ? worker.node : `${worker.node}/${index}`;
  const tiers = caches.filter((cache) => cache.worker === name);
  const device = tiers.find((cache) => cache.tier === "device");
  return {
    worker: name,
    model: worker.model,
    version: worker.version,
    lifecycle: stateCell(worker.lifecycle),
    routable: stateCell(worker.routable),
    capacity: worker.capacity,
    "KV blocks": device?.max_blocks
      ? { ratio: device.blocks / device.max_blocks, text: `${device.blocks} of ${device.max_blocks}` }
      : null,
    "hit rate": device?.lookups ? formatPercent(device.hits / device.lookups) : null,
    "offload tiers": tiers.filter((cache) => cache !== device).map(formatTier).join("; "),
    labels: formatLabels(worker.labels),
  };
}

function planRow(plan) {
  const { current, desired, load_ratio, metrics, decision } = plan.evaluation ?? {};
  const roles = current ? Object.keys(ROLE_NAMES).filter((role) => current[role] + desired[role] > 0) : [];
  const formatReplicas = (replicas) => roles.map((role) => `${replicas[role]} ${ROLE_NAMES[role]}`).join(", ");
  const isConverged = roles.every((role) => current[role] === desired[role]);
  const [latest] = plan.history;
  return {
    model: plan.model,
    mode: plan.mode,
    leader: plan.leader,
    current: formatReplicas(current),
    desired: desired && { text: formatReplicas(desired), className: isConverged ? "good" : "warning" },
    load: metrics && { ratio: Math.min(1, load_ratio), text: formatPercent(load_ratio) },
    "requests/s": metrics?.rate.toFixed(1),
    waiting: metrics?.waiting,
    "TTFT p50 / p99": metrics && formatLatency(metrics.ttft_p50_ms, metrics.ttft_p99_ms, plan.ttft_ms),
    "ITL p50 / p99": metrics && formatLatency(metrics.itl_p50_ms, metrics.itl_p99_ms, plan.itl_ms),
    "last decision": latest && `${formatAge(latest.ago_secs)} ago, ${latest.outcome}: ${latest.action}`,
    status: decision?.reason ?? "waiting for the first full planner interval",
  };
}

function instanceRow(instance) {
  return {
    endpoint: instance.endpoint,
    node: instance.node,
    kind: instance.kind,
    lifecycle: stateCell(instance.lifecycle),
    routable: stateCell(instance.routable),
    labels: formatLabels(instance.labels),
  };
}

function requestRow(request) {
  const { request: id, outcome } = request;
  return {
    request: { text: id.slice(0, 12), href: `#why/${id}` },
    age: formatAge(request.ago_ms / 1000),
    model: request.model,
    worker: request.worker,
    prompt: request.prompt_tokens,
    "hit blocks": request.hit_blocks,
    queued: formatMs(request.waited_ms || null),
    "predicted TTFT": formatMs(request.predicted_ttft_ms),
    TTFT: formatMs(outcome?.ttft_ms),
    output: outcome?.output_tokens,
    E2E: formatMs(outcome?.total_ms),
    failovers: outcome?.resumed ? { text: outcome.resumed, className: "warning" } : null,
  };
}

function actorRow(actor) {
  return {
    node: actor.node,
    actor: actor.path,
    kind: actor.kind,
    state: stateCell(actor.state),
    restarts: actor.restarts ? { text: actor.restarts, className: "warning" } : 0,
    mailbox: actor.mailbox_depth,
    uptime: formatAge(actor.uptime_secs),
    owner: actor.owner,
  };
}

function createDecision([router, record]) {
  const title =
    `router ${router}, policy ${record.policy}: ${record.workers} workers, ${record.prompt_tokens} prompt tokens, ` +
    `${record.num_ties} near the lowest cost`;
  // A cost term may apply to only some candidates.
  const termNames = [...new Set(record.candidates.flatMap(({ terms }) => terms.map(([name]) => name)))];
  const rows = record.candidates.map((candidate, index) => ({
    "": index === record.chosen ? "chosen" : " ",
    worker: `${candidate.worker.node}/${candidate.worker.index}`,
    "hit blocks": candidate.hit_blocks,
    "in flight": candidate.in_flight,
    "queued tokens": candidate.queued_tokens,
    cost: candidate.cost.toFixed(1),
    ...Object.fromEntries(termNames.map((name) => [name, new Map(candidate.terms).get(name)?.toFixed(1)])),
  }));
  return [
    createElement("h3", { textContent: title }),
    createTable(rows, "no candidates", record.chosen),
    createParagraph(`outcome: ${formatOutcome(record.outcome)}`),
  ];
}

async function refreshOverview() {
  const paths = ["nodes", "instances", "kv", "plan", "requests"];
  const [nodes, instances, kv, planner, recent] = await Promise.all(paths.map(fetchData));
  const workers = instances.filter(({ kind }) => kind === "worker");
  const otherInstances = instances.filter(({ kind }) => kind !== "worker");
  const workerRows = workers.map((worker) => workerRow(worker, kv.caches));
  renderSection("nodes", createTable(nodes.map(nodeRow), "no nodes"));
  renderSection("workers", createTable(workerRows, "no workers; run starling join ADDRESS --role worker"), kv.missing);
  renderSection("plan", createTable(planner.plans.map(planRow), "planner is off or has no workers"), planner.missing);
  renderSection("instances", createTable(otherInstances.map(instanceRow), "none"));
  renderSection("requests", createTable(recent.requests.map(requestRow), "no requests yet"), recent.missing);

  const numUnhealthy = nodes.filter(({ state }) => state !== "alive").length;
  const numRoutable = workers.filter(({ routable }) => routable === "yes").length;
  const nodeSummary = formatCount(nodes.length, "node") + (numUnhealthy ? `, ${numUnhealthy} unhealthy` : "");
  byId("summary").textContent = `${nodeSummary}; ${formatCount(numRoutable, "routable worker")}`;
}

async function refreshDecisions() {
  const id = location.hash.match(/^#why\/([0-9a-f]{32})$/)?.[1];
  if (!id) return renderSection("why", []);
  const { decisions, missing } = await fetchData(`why/${id}`);
  const content = decisions.length
    ? decisions.flatMap(createDecision)
    : createParagraph(`no routing decision found for request ${id}`);
  renderSection("why", content, missing);
}

async function refreshActors() {
  if (!document.querySelector("details").open) return;
  const { actors, missing } = await fetchData("actors");
  renderSection("actors", createTable(actors.map(actorRow), "none"), missing);
}

async function refresh() {
  try {
    await refreshOverview();
    await refreshDecisions();
    await refreshActors();
    byId("login").hidden = true;
    byId("error").hidden = true;
    byId("clock").textContent = `updated ${new Date().toLocaleTimeString()}`;
    document.body.dataset.state = "ready";
  } catch (error) {
    byId("login").hidden = !(error instanceof AuthError);
    byId("error").hidden = false;
    byId("error").textContent = error.message;
    document.body.dataset.state = "error";
  }
}

async function poll() {
  if (!document.hidden) await refresh();
  setTimeout(poll, POLL_INTERVAL_MS);
}

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  apiKey = byId("key").value;
  sessionStorage.setItem("starling-key", apiKey);
  refresh();
});
addEventListener("hashchange", refresh);
document.querySelector("details").addEventListener("toggle", refresh);
poll();
