// The cluster's problems, totals, traffic charts and the planner's status for each model.

import { fetchData } from "../api.js";
import { Chart } from "../chart.js";
import { badge, card, empty, h, heading, meter, patch, patchOptions, stat, table } from "../dom.js";
import { formatAge, formatByteRate, formatInteger, formatMs, formatNumber, formatPercent, plural } from "../format.js";
import { problemsCard } from "../health.js";
import { HISTORY_SECS, MIN_RANGE_SECS, SMOOTHING_SECS, hitRate, meanMs, quantileMs } from "../traffic.js";

const RANGES_SECS = [MIN_RANGE_SECS, 300, HISTORY_SECS];
const ROLE_NAMES = { both: "aggregated", prefill: "prefill", decode: "decode" };

const rate = (name) => (point) => point.smoothed[name] ?? 0;
const gauge = (name) => (point) => point.values[name] ?? 0;

/** Workers count prefilled tokens for all models together. For one model, gateways count the uncached ones. */
const prefillRate = ({ smoothed: { prefilled_tokens, prompt_tokens = 0, cached_tokens = 0 } }) =>
  prefilled_tokens ?? prompt_tokens - cached_tokens;

const latencySeries = (histogram) => [
  { label: "mean", color: "--accent", value: ({ smoothed }) => meanMs(smoothed, histogram) },
  { label: "p50", color: "--teal", value: ({ smoothed }) => quantileMs(smoothed, histogram, 0.5) },
  { label: "p99", color: "--orange", value: ({ smoothed }) => quantileMs(smoothed, histogram, 0.99) },
];

const CHARTS = [
  { title: "Time to first token", unit: "TTFT", format: formatMs, series: latencySeries("ttft") },
  { title: "Inter-token latency", unit: "ITL", format: formatMs, series: latencySeries("itl") },
  {
    title: "Throughput",
    unit: "tokens/s",
    format: formatNumber,
    series: [
      { label: "output", color: "--accent", value: rate("output_tokens") },
      { label: "prefill", color: "--teal", value: prefillRate },
    ],
  },
  {
    title: "Prefix cache hit rate",
    unit: "of prompt tokens",
    format: formatPercent,
    max: 1,
    zeroIsData: true,
    needsCachedTokens: true,
    series: [{ label: "cached", color: "--accent", value: ({ smoothed }) => hitRate(smoothed) }],
  },
  {
    title: "Queue depth",
    unit: "requests, all models",
    isClusterWide: true,
    format: formatNumber,
    series: [
      { label: "running", color: "--accent", value: gauge("running") },
      { label: "at workers", color: "--teal", value: gauge("waiting") },
      { label: "at routers", color: "--orange", value: gauge("router_queued") },
      { label: "at gateways", color: "--muted", value: gauge("gateway_queued") },
    ],
  },
  {
    title: "Request rate",
    unit: "requests/s",
    format: formatNumber,
    series: [
      { label: "2xx", color: "--accent", value: rate("requests:2xx") },
      { label: "4xx", color: "--orange", value: rate("requests:4xx") },
      { label: "5xx", color: "--bad", value: rate("requests:5xx") },
      { label: "cancelled", color: "--muted", value: rate("requests:cancelled") },
    ],
  },
];

function formatReplicas(replicas) {
  if (!replicas) return null;
  const roles = Object.keys(ROLE_NAMES).filter((role) => replicas[role] > 0);
  return roles.map((role) => `${replicas[role]} ${ROLE_NAMES[role]}`).join(", ") || "0";
}

function latencyCell(p99, target) {
  return [h("span", { class: p99 > target && "warning" }, formatMs(p99)), h("small", {}, `target ${formatMs(target)}`)];
}

function decisionCell({ evaluation, history: [latest] }) {
  return [
    evaluation?.decision.reason ?? "waiting for the first planner interval",
    latest && h("small", {}, `${formatAge(latest.ago_secs)} ago, ${latest.outcome}: ${latest.action}`),
  ];
}

const PLAN_COLUMNS = [
  { title: "Model", cell: (plan) => [plan.model, h("small", {}, `${plan.mode} mode on ${plan.leader}`)] },
  { title: "Current", cell: ({ evaluation }) => formatReplicas(evaluation?.current) },
  { title: "Desired", cell: ({ evaluation }) => formatReplicas(evaluation?.desired) },
  {
    title: "Load",
    class: "medium",
    cell: ({ evaluation }) => evaluation && meter(evaluation.load_ratio, formatPercent(evaluation.load_ratio)),
  },
  {
    title: "TTFT p99",
    class: "number medium",
    cell: (plan) => latencyCell(plan.evaluation?.metrics.ttft_p99_ms, plan.ttft_ms),
  },
  {
    title: "ITL p99",
    class: "number medium",
    cell: (plan) => latencyCell(plan.evaluation?.metrics.itl_p99_ms, plan.itl_ms),
  },
  { title: "Decision", class: "wide", cell: decisionCell },
];

const MODEL_COLUMNS = [
  { title: "Model", cell: ({ name }) => name },
  { title: "State", cell: ({ state }) => badge(state) },
  { title: "Adapters", class: "medium", cell: ({ adapters, loaded_adapters }) => `${loaded_adapters} of ${adapters} loaded` },
  { title: "Weights version", class: "number medium", cell: ({ weights_version }) => weights_version },
  { title: "Update", cell: ({ update_stage }) => update_stage && badge(update_stage) },
];

const CAPABILITY_COLUMNS = [
  { title: "Capability", cell: ({ model, name, reason }) => [`${model} ${name}`, reason && h("small", {}, reason)] },
  { title: "State", cell: ({ is_on }) => badge(is_on ? "on" : "off") },
];

const CACHE_SOURCES = { device: "Device", host: "Host memory", disk: "Disk", peer: "Another worker" };
const ratioCell = (ratio) => (Number.isFinite(ratio) ? meter(ratio, formatPercent(Math.min(ratio, 1))) : null);

const CACHE_COLUMNS = [
  { title: "Tier", cell: ({ title }) => title },
  { title: "Blocks", class: "number medium", cell: ({ blocks }) => formatInteger(blocks) },
  { title: "In use", cell: ({ usage }) => ratioCell(usage) },
  { title: "Share of hits", cell: ({ hitShare }) => ratioCell(hitShare) },
];

const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

function cacheCard({ caches, duplicate_share }, points) {
  const hits = (source) => sum(points, ({ values }) => values?.[`hits:${source}`] ?? 0);
  const totalHits = sum(Object.keys(CACHE_SOURCES), hits);

  const rows = Object.entries(CACHE_SOURCES).map(([source, title]) => {
    const tiers = caches.filter(({ tier }) => tier === source);
    const sized = tiers.filter(({ max_blocks }) => max_blocks > 0);
    return {
      title,
      blocks: tiers.length > 0 ? sum(tiers, ({ blocks }) => blocks) : null,
      usage: sum(sized, ({ blocks }) => blocks) / sum(sized, ({ max_blocks }) => max_blocks),
      hitShare: hits(source) / totalHits,
    };
  });

  const duplicates = `${formatPercent(duplicate_share ?? 0)} duplicates in memory`;
  const used = rows.filter(({ blocks, hitShare }) => blocks !== null || hitShare > 0);
  return card(["KV cache", h("span", { class: "count" }, duplicates)], table(CACHE_COLUMNS, used));
}

/** Takes the prompts of `models` out of the totals, so that their unreported hits do not count as misses. */
function withoutPromptsOf(models, point) {
  const rest = (name) => (point.smoothed[name] ?? 0) - sum(models, (model) => point.smoothed[`${model}|${name}`] ?? 0);
  // Rates are sums of floats, so the difference may miss zero.
  const prompt_tokens = rest("prompt_tokens") > 1e-6 ? rest("prompt_tokens") : 0;
  return { ...point, smoothed: { prompt_tokens, cached_tokens: rest("cached_tokens") } };
}

function totals({ nodes, workers, status }, latest) {
  const lost = status.problems.filter(({ state }) => state === "lost");
  const lostWorkers = lost.filter(({ kind }) => kind === "worker").length;
  const lostNodes = new Set(lost.map(({ name }) => name.split("/")[0])).size;
  const unhealthy = nodes.filter(({ state }) => state !== "alive").length;
  const nodeFaults = [unhealthy > 0 && `${unhealthy} unhealthy`, lostNodes > 0 && `${lostNodes} lost`].filter(Boolean);
  const asleep = workers.filter(({ state }) => state === "asleep").length;
  const routable = workers.filter((worker) => worker.routable === "yes" && !["ejected", "recovering"].includes(worker.state)).length;
  const models = new Set(workers.map(({ model }) => model).filter(Boolean));
  const roles = Object.values(ROLE_NAMES)
    .map((role) => ({ role, count: workers.filter((worker) => worker.role === role).length }))
    .filter(({ count }) => count > 0)
    .map(({ role, count }) => `${count} ${role}`);
  return [
    nodeFaults.length > 0
      ? stat("Nodes", formatInteger(nodes.length), nodeFaults.join(", "), "warning")
      : stat("Nodes", formatInteger(nodes.length), "all alive"),
    routable + asleep < workers.length || workers.length === 0 || lostWorkers > 0
      ? stat("Workers", formatInteger(workers.length), `${routable} routable${lostWorkers > 0 ? `, ${lostWorkers} lost` : ""}`, "warning")
      : stat("Workers", formatInteger(workers.length), roles.join(", ")),
    stat("Models", formatInteger(models.size), [...models].join(", ") || "none served"),
    stat("KV transfer", formatByteRate(latest.smoothed.transfer_bytes ?? 0), "between workers"),
  ];
}

export function createOverview(cluster) {
  let rangeSecs = RANGES_SECS[1];
  const charts = CHARTS.map((spec) => new Chart(spec));
  const problems = h("div");
  const stats = h("div", { class: "card stats" });
  const summary = h("div", { class: "stack" });
  const plans = h("div");
  const model = h("select", { "aria-label": "Model", onchange: renderTraffic });

  function renderTraffic() {
    const points = cluster.traffic.points(rangeSecs);
    patchOptions(model, "All models", cluster.workers.map((worker) => worker.model));
    const modelPoints = cluster.traffic.points(rangeSecs, model.value);
    const shown = model.value ? [model.value] : cluster.status.models.map(({ name }) => name);
    const unreported = shown.filter((name) => cluster.omitsCachedTokens(name));
    charts.forEach((chart, index) => {
      const { isClusterWide, needsCachedTokens } = CHARTS[index];
      if (!needsCachedTokens || unreported.length === 0) return chart.update(isClusterWide ? points : modelPoints);
      const known = points.map((point) => (model.value ? { time: point.time } : withoutPromptsOf(unreported, point)));
      chart.update(known, "Unknown; see Capabilities");
    });
    patch(stats, totals(cluster, points.at(-1)));
  }

  function rangeOption(seconds) {
    const onchange = () => {
      rangeSecs = seconds;
      renderTraffic();
    };
    const input = h("input", { type: "radio", name: "range", checked: seconds === rangeSecs, onchange });
    return h("label", {}, input, h("span", {}, formatAge(seconds)));
  }

  return {
    element: h(
      "div",
      { class: "stack" },
      problems,
      heading(
        "Overview",
        `All nodes. Rates and latencies cover the last ${plural(SMOOTHING_SECS, "second")}.`,
        model,
        h("div", { class: "segments", role: "radiogroup", "aria-label": "Time range" }, RANGES_SECS.map(rangeOption)),
      ),
      stats,
      h(
        "div",
        { class: "charts" },
        charts.map(({ element }) => element),
      ),
      summary,
      card("Autoscaling", plans),
    ),
    async load() {
      const [plan, kv] = await Promise.all([fetchData("plan"), fetchData("kv")]);
      return { ...plan, kv };
    },
    render(data) {
      renderTraffic();
      patch(problems, problemsCard(cluster.status));
      problems.hidden = !problems.hasChildNodes();
      const { models } = cluster.status;
      const capabilities = models.flatMap((it) => it.capabilities.map((each) => ({ ...each, model: it.name })));
      patch(
        summary,
        models.length > 0 && card("Models", table(MODEL_COLUMNS, models)),
        capabilities.length > 0 && card("Capabilities", table(CAPABILITY_COLUMNS, capabilities)),
        data.kv.caches.length > 0 && cacheCard(data.kv, cluster.traffic.points(rangeSecs)),
      );
      const placeholder = empty("No planner status", "The planner is off, or has not evaluated a model yet.");
      patch(plans, data.plans.length > 0 ? table(PLAN_COLUMNS, data.plans) : placeholder);
    },
  };
}
