// Element construction and shared components. Strings always become text nodes, never markup.

import { DASH } from "./format.js";

const isPresent = (value) => value != null && value !== false;
const toNodes = (children) =>
  children
    .flat(Infinity)
    .filter(isPresent)
    .map((child) => (child instanceof Node ? child : new Text(child)));

function setAttribute(element, name, value) {
  // The content security policy forbids the style attribute but allows the CSS object model.
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value === true ? "" : value);
}

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (isPresent(value)) setAttribute(element, name, value);
  }
  element.append(...toNodes(children));
  return element;
}

/** Creates an HTML element. An attribute such as `onclick` adds an event listener. */
export const h = (tag, attributes = {}, ...children) => build(document.createElement(tag), attributes, children);

export const svg = (tag, attributes = {}, ...children) =>
  build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/**
 * Makes `parent`'s content equal to `children`, reusing nodes by position so that focus, text
 * selection and animations survive a refresh. Reused nodes keep their listeners and `open` state.
 */
export function patch(parent, ...children) {
  const wanted = toNodes(children);
  const current = [...parent.childNodes];
  current.slice(wanted.length).forEach((node) => node.remove());
  wanted.forEach((node, index) => {
    const old = current[index];
    if (!old) parent.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (!old.isEqualNode(node)) patchNode(old, node);
  });
}

function patchNode(old, wanted) {
  if (old instanceof Text) {
    old.data = wanted.data;
    return;
  }
  for (const name of new Set([...old.getAttributeNames(), ...wanted.getAttributeNames()])) {
    const value = wanted.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue;
    if (value === null) old.removeAttribute(name);
    else setAttribute(old, name, value);
  }
  patch(old, [...wanted.childNodes]);
}

export const heading = (title, description, ...controls) =>
  h(
    "div",
    { class: "heading" },
    h("div", {}, h("h1", {}, title), h("p", { class: "muted" }, description)),
    controls.length > 0 && h("div", { class: "controls" }, controls),
  );

export const card = (title, ...content) => h("section", { class: "card" }, h("h2", {}, title), content);

export const empty = (title, ...hint) =>
  h("div", { class: "empty" }, h("strong", {}, title), hint.length > 0 && h("p", {}, hint));

export const stat = (label, value, detail, tone = "") =>
  h(
    "div",
    { class: "stat" },
    h("span", { class: "muted" }, label),
    h("strong", {}, value),
    h("span", { class: tone || "muted" }, detail),
  );

/** A description list of the entries whose value is present. */
export const facts = (entries) =>
  h(
    "dl",
    { class: "facts" },
    Object.entries(entries)
      .filter(([, value]) => isPresent(value) && value !== "")
      .map(([term, value]) => [h("dt", {}, term), h("dd", {}, value)]),
  );

const TONES = {
  good: ["alive", "serving", "running", "completed", "complete", "asleep", "scaled_to_zero", "on", "in_progress"],
  warning: [
    ...["suspect", "draining", "drained", "warming", "joining", "starting", "restarting", "stopping"],
    ...["slow", "recovering", "preempted", "paused", "loading", "updating", "no-peer", "off"],
    ...["validating", "finalizing", "cancelling", "cancelled"],
  ],
};

export const toneOf = (state) => Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "bad";

export const badge = (state) => h("span", { class: `badge ${toneOf(state)}` }, state);

/** Makes `select` offer `all` and the `values`. A selected value stays on offer. */
export function patchOptions(select, all, values) {
  const selected = select.value;
  const offered = [...new Set([...values, selected])].filter(Boolean).sort();
  patch(select, h("option", { value: "" }, all), offered.map((value) => h("option", { value }, value)));
  select.value = selected;
}

export const meter = (ratio, text) =>
  h(
    "span",
    { class: "meter" },
    h("span", { class: "track" }, h("span", { style: `width: ${Math.min(ratio, 1) * 100}%` })),
    h("span", {}, text),
  );

/**
 * A table of `rows`. A column has a `title`, a `cell(row)` function and optionally a `class`:
 * `number` aligns right, and `medium` and `wide` columns are hidden on narrower screens.
 */
export function table(columns, rows, rowClass = () => null) {
  const header = (column) => h("th", { scope: "col", class: column.class, "aria-sort": column.sort }, column.title);
  const cell = (column, row) => h("td", { class: column.class }, column.cell(row) ?? DASH);
  const body = rows.map((row) =>
    h(
      "tr",
      { class: rowClass(row) },
      columns.map((column) => cell(column, row)),
    ),
  );
  return h(
    "div",
    { class: "table" },
    h("table", {}, h("thead", {}, h("tr", {}, columns.map(header))), h("tbody", {}, body)),
  );
}
