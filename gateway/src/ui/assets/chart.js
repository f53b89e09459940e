// A time series card. Its legend shows the latest values, or those under the cursor.

import { h, patch } from "./dom.js";
import { formatClock } from "./format.js";
import uPlot from "./vendor/uplot/uPlot.esm.js";

const HEIGHT = 168;
/** uPlot's own steps jump from one minute to five, which can leave a single label. */
const TIME_STEPS_SECS = [5, 10, 15, 30, 60, 120, 180, 300];
const AXIS_FONT = "11px Inter, system-ui, sans-serif";

export class Chart {
  #spec;
  #plot;
  #legend = h("div", { class: "legend" });
  #caption = h("span", { class: "muted" });
  #placeholder = h("p", { class: "placeholder muted", hidden: true });
  #colorProbe = h("span", { hidden: true });

  /**
   * `spec` has a `title`, a `unit`, a `format` function, an optional fixed `max`, and `series`.
   * A series has a `label`, a CSS variable as its `color`, and a `value(point)` function.
   */
  constructor(spec) {
    this.#spec = spec;
    const area = h("div", {
      class: "plot",
      tabindex: 0,
      role: "img",
      "aria-label": `${spec.title} over time. The left and right arrow keys move the cursor.`,
      onkeydown: (event) => this.#moveCursor(event),
      onblur: () => this.#plot.setCursor({ left: -10, top: -10 }),
    });
    const header = h("header", {}, h("h2", {}, spec.title), this.#caption);
    this.element = h("section", { class: "card chart" }, header, this.#legend, area, this.#colorProbe);
    this.#plot = new uPlot(this.#options(), [[], ...spec.series.map(() => [])], area);
    area.append(this.#placeholder);
    new ResizeObserver(([{ contentRect }]) => {
      if (contentRect.width > 0) this.#plot.setSize({ width: contentRect.width, height: HEIGHT });
    }).observe(area);
  }

  /** `emptyText` explains a chart without values. */
  update(points, emptyText = "No traffic in this period") {
    const columns = this.#spec.series.map(({ value }) => points.map((point) => (point.values ? value(point) : null)));
    const isEmpty = columns.flat().every((value) => value === null || (value === 0 && !this.#spec.zeroIsData));
    this.#placeholder.hidden = !isEmpty;
    patch(this.#placeholder, emptyText);
    this.#plot.setData([points.map(({ time }) => time), ...columns]);
    this.#renderLegend(this.#plot);
  }

  /** Resolves a CSS variable for the canvas, in the current theme. */
  #color(variable, opacity = 1) {
    this.#colorProbe.style.color = `color-mix(in srgb, var(${variable}) ${opacity * 100}%, transparent)`;
    return getComputedStyle(this.#colorProbe).color || "transparent";
  }

  #options() {
    const { series, format, max } = this.#spec;
    const axis = { font: AXIS_FONT, stroke: () => this.#color("--muted"), ticks: { show: false } };
    const formatTime = (time, step) => formatClock(time).slice(0, step < 60 ? 8 : 5);
    return {
      width: 300,
      height: HEIGHT,
      padding: [10, 24, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, sync: { key: "traffic" }, points: { size: 6 } },
      scales: { y: { range: (_plot, _min, dataMax) => [0, max ?? Math.max(dataMax * 1.15, 2)] } },
      axes: [
        {
          ...axis,
          size: 26,
          gap: 8,
          space: 60,
          incrs: TIME_STEPS_SECS,
          grid: { show: false },
          values: (_plot, times, _axis, _space, step) => times.map((time) => formatTime(time, step)),
        },
        {
          ...axis,
          size: 48,
          space: 28,
          grid: { stroke: () => this.#color("--border"), width: 1 },
          values: (_plot, values) => values.map(format),
        },
      ],
      series: [
        {},
        ...series.map(({ color }, index) => ({
          stroke: () => this.#color(color),
          fill: index === 0 ? () => this.#color(color, 0.1) : undefined,
          width: 1.75,
          points: { show: false },
        })),
      ],
      hooks: { setCursor: [(plot) => this.#renderLegend(plot)] },
    };
  }

  #renderLegend({ data: [times, ...columns], cursor }) {
    const { series, format, unit } = this.#spec;
    const index = cursor.idx ?? times.length - 1;
    const entry = ({ label, color }, column) =>
      h(
        "div",
        {},
        h("strong", {}, format(columns[column][index])),
        h("span", { class: "key", style: `--color: var(${color})` }, label),
      );
    patch(this.#legend, series.map(entry));
    patch(this.#caption, cursor.idx == null ? unit : formatClock(times[index]));
  }

  #moveCursor(event) {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    const [times] = this.#plot.data;
    const time = times[(this.#plot.cursor.idx ?? times.length) + step];
    if (time === undefined) return;
    event.preventDefault();
    this.#plot.setCursor({ left: this.#plot.valToPos(time, "x"), top: 0 });
  }
}
