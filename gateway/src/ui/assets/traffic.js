// The cluster's traffic history, and the statistics that the charts derive from it.

import { fetchData } from "./api.js";

export const HISTORY_SECS = 600;
export const MIN_RANGE_SECS = 60;
/** Rates, ratios and quantiles cover this trailing window. */
export const SMOOTHING_SECS = 10;
/** Recent samples are fetched again, because a slow node may have been missing from them. */
const REFETCHED_SAMPLES = 5;

export class TrafficHistory {
  /** Samples by Unix time in seconds. */
  #samples = new Map();
  #intervalSecs = 2;
  #fetchedAt = -Infinity;
  #newest = 0;
  /** The latest gauges and rates of each worker, by `NODE/INDEX`. */
  workers = {};

  /** Fetches the samples taken since the previous call, and returns the response. */
  async refresh() {
    const startedAt = Date.now();
    const elapsedSecs = Math.min(Math.abs(startedAt - this.#fetchedAt) / 1000, HISTORY_SECS);
    const response = await fetchData(`traffic/${Math.ceil(elapsedSecs / this.#intervalSecs) + REFETCHED_SAMPLES}`);
    this.#fetchedAt = startedAt;
    this.#intervalSecs = response.interval_secs;
    this.#newest = response.samples.at(-1)?.time ?? Math.floor(response.now);
    this.workers = response.workers;
    for (const sample of response.samples) {
      // A node that has failed since the last fetch must not be subtracted from earlier samples.
      if (sample.nodes >= (this.#samples.get(sample.time)?.nodes ?? 0)) this.#samples.set(sample.time, sample);
    }
    for (const time of this.#samples.keys()) {
      if (time < this.#newest - HISTORY_SECS) this.#samples.delete(time);
    }
    return response;
  }

  /** Returns a point for each sampling interval of the last `seconds`, or fewer in a new cluster. */
  points(seconds, model = "") {
    const recordedSecs = this.#newest - Math.min(...this.#samples.keys());
    const start = this.#newest - Math.min(seconds, Math.max(recordedSecs, MIN_RANGE_SECS));
    const points = [];
    for (let time = start; time <= this.#newest; time += this.#intervalSecs) {
      const values = this.#samples.get(time)?.values;
      points.push({ time, values: values && ofModel(values, model), smoothed: ofModel(this.#average(time), model) });
    }
    return points;
  }

  /** Returns the newest point of a model or a kind of keyed actor. */
  latest(owner) {
    const values = this.#samples.get(this.#newest)?.values ?? {};
    return { values: ofModel(values, owner), smoothed: ofModel(this.#average(this.#newest), owner) };
  }

  #average(end) {
    const window = [];
    for (let time = end; time > end - SMOOTHING_SECS; time -= this.#intervalSecs) {
      if (this.#samples.has(time)) window.push(this.#samples.get(time).values);
    }
    const average = {};
    for (const [name, value] of window.flatMap(Object.entries)) {
      average[name] = (average[name] ?? 0) + value / window.length;
    }
    return average;
  }
}

/** Returns the series of one model, which are named `MODEL|SERIES`, or the totals. */
function ofModel(values, model) {
  if (!model) return values;
  const own = Object.entries(values).filter(([name]) => name.startsWith(`${model}|`));
  return Object.fromEntries(own.map(([name, value]) => [name.slice(model.length + 1), value]));
}

/** Estimates a quantile by linear interpolation within a bucket, as Prometheus does. */
export function quantileMs(values, histogram, quantile) {
  const total = values[`${histogram}:+Inf`];
  if (!total) return null;
  const buckets = Object.entries(values)
    .filter(([name]) => name.startsWith(`${histogram}:`))
    .map(([name, count]) => ({ bound: Number(name.split(":")[1]) * 1000, count }))
    .filter(({ bound }) => Number.isFinite(bound))
    .sort((a, b) => a.bound - b.bound);
  const rank = quantile * total;
  let lower = { bound: 0, count: 0 };
  for (const upper of buckets) {
    if (upper.count >= rank) {
      return lower.bound + ((upper.bound - lower.bound) * (rank - lower.count)) / (upper.count - lower.count);
    }
    lower = upper;
  }
  return lower.bound;
}

export function meanMs(values, histogram) {
  const count = values[`${histogram}:+Inf`];
  return count ? ((values[`${histogram}_sum`] ?? 0) / count) * 1000 : null;
}

export const hitRate = ({ cached_tokens = 0, prompt_tokens }) => (prompt_tokens ? cached_tokens / prompt_tokens : null);
