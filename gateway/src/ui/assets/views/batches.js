// The newest batches of the Batch API, with their progress.

import { fetchData } from "../api.js";
import { badge, empty, h, heading, meter, patch, table } from "../dom.js";
import { formatAge, formatInteger, formatNumber } from "../format.js";

/** The start of an ID is its time of creation, and the end its store. */
const shorten = (id) => `…${id.slice(-24, -16)}`;

function progress({ request_counts: { total, completed, failed } }) {
  const done = completed + failed;
  return total > 0 ? meter(done / total, `${formatInteger(done)} of ${formatInteger(total)}`) : null;
}

function problem({ errors, delayed_by }) {
  const first = errors?.data[0];
  if (!first) return delayed_by;
  return first.line ? `line ${first.line}: ${first.message}` : first.message;
}

const COLUMNS = [
  { title: "Batch", cell: ({ id }) => h("span", { title: id }, shorten(id)) },
  { title: "Status", cell: ({ status }) => badge(status) },
  { title: "Lines", cell: progress },
  { title: "Failed", class: "number medium", cell: (batch) => formatInteger(batch.request_counts.failed) },
  { title: "Tenant", class: "name medium", cell: ({ tenant }) => tenant || null },
  { title: "Model", class: "name medium", cell: ({ model }) => model },
  { title: "Tokens", class: "number wide", cell: ({ usage }) => formatNumber(usage.total_tokens) },
  { title: "Age", class: "number wide", cell: ({ created_at }) => formatAge(Date.now() / 1000 - created_at) },
  { title: "Problem", class: "name wide", cell: problem },
];

export function createBatchesView() {
  const content = h("div", { class: "card" });
  return {
    element: h(
      "div",
      { class: "stack" },
      heading("Batches", "The newest batches. They run on the capacity that other requests leave."),
      content,
    ),
    load: () => fetchData("batches"),
    render({ data }) {
      const none = empty("No batches", "Submit one with ", h("code", {}, "starling batch FILE"), ".");
      patch(content, data.length > 0 ? table(COLUMNS, data) : none);
    },
  };
}
