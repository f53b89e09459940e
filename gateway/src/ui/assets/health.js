// The cluster's health, as the header, every view's banner and the overview show it.

import { badge, card, h, table } from "./dom.js";
import { listNames, plural } from "./format.js";

const MAX_OPEN_PROBLEMS = 5;
const TONES = { healthy: "good", degraded: "warning", unavailable: "bad" };

export const healthBadge = ({ health }) => h("span", { class: `badge ${TONES[health]}` }, health);

/** Names what is wrong in one line. */
export function healthNotice({ health, problems }) {
  if (health === "healthy") return null;
  const faults = problems.filter(({ impact }) => impact !== "healthy");
  return h(
    "p",
    { class: `notice ${TONES[health]}` },
    h("strong", {}, `The cluster is ${health}: `),
    listNames(faults.map(({ kind, name, state }) => `${kind} ${name} ${state}`)),
    ". ",
    h("a", { href: "#overview" }, "Details"),
  );
}

const PROBLEM_COLUMNS = [
  { title: "Problem", cell: ({ kind, name, reason }) => [`${kind} ${name}`, h("small", {}, reason)] },
  { title: "State", cell: ({ state }) => badge(state) },
];

/** Lists every problem with its remedy. Only the most urgent ones are unfolded. */
export function problemsCard({ health, problems }) {
  if (problems.length === 0) return null;
  const rest = problems.slice(MAX_OPEN_PROBLEMS);
  const element = card(
    h("span", { class: TONES[health] }, `The cluster is ${health}`),
    table(PROBLEM_COLUMNS, problems.slice(0, MAX_OPEN_PROBLEMS)),
    rest.length > 0 &&
      h("details", {}, h("summary", { class: "row" }, plural(rest.length, "more problem")), table(PROBLEM_COLUMNS, rest)),
  );
  element.classList.add("problems", health);
  return element;
}
