// Number formatting. Every function returns a dash for a missing value.

export const DASH = "–";

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const threeDigits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const orDash = (format) => (value) => (Number.isFinite(value) ? format(value) : DASH);

export const formatInteger = orDash((value) => Math.round(value).toLocaleString("en"));
export const formatNumber = orDash((value) => compact.format(Math.round(value * 100) / 100));
export const formatPercent = orDash((ratio) => `${Math.round(ratio * 100)}%`);

export const formatMs = orDash((ms) =>
  ms < 999.5 ? `${threeDigits.format(Math.round(ms * 10) / 10)} ms` : `${threeDigits.format(ms / 1000)} s`,
);

export const formatByteRate = orDash((rate) => {
  const units = ["B/s", "kB/s", "MB/s", "GB/s", "TB/s"];
  const power = Math.min(Math.floor(Math.log10(Math.max(rate, 1)) / 3), units.length - 1);
  return `${threeDigits.format(rate / 1000 ** power)} ${units[power]}`;
});

export const formatAge = orDash((seconds) => {
  if (seconds < 60) return `${Math.round(seconds)} s`;
  if (seconds < 3600) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${(seconds / 3600).toFixed(1)} h` : `${Math.round(seconds / 86_400)} d`;
});

export const formatClock = orDash((unixSeconds) => new Date(unixSeconds * 1000).toLocaleTimeString("en-GB"));

export const plural = (count, noun) => `${formatInteger(count)} ${noun}${count === 1 ? "" : "s"}`;

const MAX_LISTED_NAMES = 5;

export function listNames(names) {
  const rest = names.length - MAX_LISTED_NAMES;
  return names.slice(0, MAX_LISTED_NAMES).join(", ") + (rest > 0 ? ` and ${rest} more` : "");
}

export const formatSymptom = (symptom) => symptom.replace("_", " ");

export const formatLabels = ({ labels, status }) =>
  [...Object.entries(labels), ...Object.entries(status)]
    .map((pair) => pair.join("="))
    .join(" ");

/** Orders names so that `gpu-2` precedes `gpu-10`. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;
