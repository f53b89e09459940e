// Entry point: navigation, polling, sign-in and the connection state.
//
// A view has an `element`, a `render(data, argument)` method and optionally `load(argument)`, which
// fetches the data that the view needs beyond the shared `Cluster`. The argument is the part of the
// URL fragment after the view's name. `isHeld()`, also optional, returns whether the view ignores new data.

import { ApiError, ConnectionError, apiKey } from "./api.js";
import { Cluster } from "./cluster.js";
import { h, patch } from "./dom.js";
import { formatAge, listNames } from "./format.js";
import { healthBadge, healthNotice } from "./health.js";
import { createActorsView } from "./views/actors.js";
import { createBatchesView } from "./views/batches.js";
import { createChatView } from "./views/chat.js";
import { createMapView } from "./views/map.js";
import { createOverview } from "./views/overview.js";
import { createRequestsView } from "./views/requests.js";
import { createTimelineView } from "./views/timeline.js";
import { createUsageView } from "./views/usage.js";
import { createWorkersView } from "./views/workers.js";

const POLL_INTERVAL_MS = 2000;
/** Data is stale once a refresh has been pending for this long. */
const STALE_AFTER_MS = 6000;
const THEME_STORAGE = "starling-theme";
const STATE_LABELS = {
  loading: "Connecting",
  ready: "Live",
  paused: "Paused",
  stale: "Stale",
  disconnected: "Disconnected",
  login: "Signed out",
  refused: "No access",
};

const byId = (id) => document.getElementById(id);
const cluster = new Cluster();
const views = new Map([
  ["overview", createOverview(cluster)],
  ["map", createMapView(cluster)],
  ["workers", createWorkersView(cluster)],
  ["requests", createRequestsView()],
  ["why", createTimelineView()],
  ["batches", createBatchesView()],
  ["usage", createUsageView()],
  ["actors", createActorsView(cluster)],
  ["chat", createChatView(cluster)],
]);

/** The current view, its argument, and the `data` that it shows with the time it was `loadedAt`. */
let route;
/** The last route of each view that had data, to show while the node is out of reach. */
const lastRoutes = new Map();
/** The running refresh. A newer one supersedes it. */
let pending = null;
let pollTimer;
let isPaused = false;
let updatedAt = null;
let failure = null;
let missingNodes = [];

async function refresh() {
  clearTimeout(pollTimer);
  const attempt = { startedAt: Date.now() };
  pending = attempt;
  const [result] = await Promise.allSettled([Promise.all([cluster.refresh(), route.view.load?.(route.argument)])]);
  if (pending !== attempt) return;
  pending = null;
  failure = result.reason ?? null;
  if (needsLogin()) return showLogin();
  pollTimer = setTimeout(poll, POLL_INTERVAL_MS);
  if (!failure) {
    const [traffic, data = {}] = result.value;
    updatedAt = Date.now();
    missingNodes = [...new Set([...traffic.missing, ...(data.missing ?? [])].map(({ node }) => node))];
    Object.assign(route, { data, loadedAt: updatedAt });
    lastRoutes.set(route.view, route);
  }
  render();
}

function render() {
  const last = lastRoutes.get(route.view);
  if (!route.data && isOutOfDate() && last && last.argument === route.argument) route = last;
  renderStatus();
  renderView();
}

function poll() {
  if (!document.hidden && !isPaused && !pending && !needsLogin()) refresh();
}

function renderView() {
  // Without data the element may still show another argument, which is tolerable only while loading.
  if (route.data || failure) route.view.element.hidden = !route.data;
  if (route.data) route.view.render(route.data, route.argument);
}

function navigate() {
  const [requested, argument] = location.hash.slice(1).split(/\/(.*)/);
  const name = views.has(requested) ? requested : "overview";
  const view = views.get(name);
  if (view !== route?.view) {
    view.element.hidden = true;
    // Keep the keyboard position when the link that was followed is about to be removed.
    if (byId("view").contains(document.activeElement)) byId("view").focus({ preventScroll: true });
    byId("view").replaceChildren(view.element);
  }
  route = { view, argument };
  for (const link of document.querySelectorAll("nav a")) {
    const isCurrent = link.hash === `#${view.parent ?? name}`;
    link.ariaCurrent = isCurrent ? "page" : null;
    if (isCurrent) document.title = `${link.textContent} · Starling`;
  }
  render();
  refresh();
}

/** A node without the key file rejects every key. */
const lacksKeyFile = () => failure?.code === "missing_key_file";
const needsLogin = () => failure instanceof ApiError && [401, 403].includes(failure.status) && !lacksKeyFile();
const isOutOfDate = () => ["stale", "disconnected"].includes(connectionState());

/** Reloads the page, so that the next key finds no chat and no data of this one. */
function signOut() {
  apiKey.clear();
  location.reload();
}

function showLogin() {
  if (updatedAt !== null) return signOut();
  const rejection = apiKey.get() ? "The node did not accept this API key." : "";
  byId("login-error").textContent = failure.status === 401 ? rejection : failure.message;
  apiKey.clear();
  renderStatus();
  byId("key").focus();
}

function connectionState() {
  if (needsLogin()) return "login";
  if (lacksKeyFile()) return "refused";
  if (failure instanceof ConnectionError) return "disconnected";
  if (failure || (pending && Date.now() - pending.startedAt > STALE_AFTER_MS)) return "stale";
  if (isPaused || route.view.isHeld?.()) return "paused";
  return updatedAt === null ? "loading" : "ready";
}

function renderStatus() {
  const state = connectionState();
  document.body.dataset.state = state;
  patch(byId("status"), STATE_LABELS[state]);
  patch(byId("health"), ["ready", "paused"].includes(state) && cluster.status && healthBadge(cluster.status));
  byId("login").hidden = state !== "login";
  byId("sign-out").hidden = !apiKey.get();
  patch(byId("notices"), notices(state));
}

const notice = (tone, title, detail) => h("p", { class: `notice ${tone}` }, h("strong", {}, title), " ", detail);

function notices(state) {
  const age = route.data ? `Showing data from ${formatAge((Date.now() - route.loadedAt) / 1000)} ago.` : "";
  if (state === "login") return [];
  if (state === "refused") {
    return notice("warning", "Open the dashboard on a gateway.", `No key works here: ${failure.message}.`);
  }
  if (state === "disconnected") return notice("bad", `Cannot reach ${location.host}.`, `Retrying. ${age}`);
  if (state === "stale") {
    return notice("warning", failure ? `Refresh failed: ${failure.message}.` : "The node is slow to respond.", age);
  }
  return [
    // The overview lists the problems in full.
    cluster.status && route.view !== views.get("overview") && healthNotice(cluster.status),
    missingNodes.length > 0 &&
      notice("warning", `No response from ${listNames(missingNodes)}.`, "Totals may be too low."),
  ];
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");

function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(THEME_STORAGE) ?? systemTheme();
  if (route) renderView();
}

const systemTheme = () => (prefersDark.matches ? "dark" : "light");

byId("theme").addEventListener("click", () => {
  const theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  if (theme === systemTheme()) localStorage.removeItem(THEME_STORAGE);
  else localStorage.setItem(THEME_STORAGE, theme);
  applyTheme();
});
byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  byId("pause").ariaPressed = isPaused;
  if (isPaused && updatedAt !== null) pending = null;
  poll();
  renderStatus();
});
byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  apiKey.set(byId("key").value.trim());
  byId("key").value = "";
  refresh();
});
byId("sign-out").addEventListener("click", signOut);
prefersDark.addEventListener("change", applyTheme);
document.addEventListener("visibilitychange", poll);
addEventListener("hashchange", navigate);
setInterval(renderStatus, 1000);
applyTheme();
navigate();
