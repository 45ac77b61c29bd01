// Numbers, times and names as text.

/** The tables of unique roles and of clients show no more rows. */
export const ROWS_MAX = 200;
export const NO_SITE = "no site";

export const order = new Intl.Collator("en", { numeric: true }).compare;
// Making a format takes far longer than using it.
const EXACT = new Intl.NumberFormat("en");
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 });

/** @param {number | undefined} number */
export const count = (number = 0) => (number < 1e6 ? EXACT : COMPACT).format(number);
/**
 * @param {number | undefined} number
 * @param {string} thing
 */
export const numberOf = (number, thing) => `${count(number)} ${thing}${number === 1 ? "" : "s"}`;
/** @param {string | undefined} id */
export const shortId = (id) => String(id ?? "").slice(0, 10);
/** @param {number} unix_ms */
export const timeOfDay = (unix_ms) => new Date(unix_ms).toLocaleTimeString("en-GB");

/**
 * Three digits or so, as the command line shows them.
 * @param {number} ms
 */
export function duration(ms) {
  if (ms < 10) return `${ms.toFixed(2)} ms`;
  if (ms < 1_000) return `${ms.toFixed(0)} ms`;
  if (ms < 60_000) return `${(ms / 1_000).toFixed(1)} s`;
  if (ms >= 172_800_000) return `${(ms / 86_400_000).toFixed(1)} d`;
  return ms < 3_600_000 ? `${(ms / 60_000).toFixed(0)} min` : `${(ms / 3_600_000).toFixed(1)} h`;
}

/**
 * A member's service and instance, such as `db/2`.
 * @param {Member} member
 */
export const serviceOf = ({ service, instance }) => (service && instance ? `${service}/${instance}` : service || "");

/** @param {string} address */
export const withoutPort = (address) => address.replace(/:\d+$/, "");
/**
 * A member's host name, or its IP address if it was given none.
 * @param {Member} member
 */
export const hostOf = ({ host, addr }) => host || withoutPort(addr);

/**
 * How long ago a moment was. The node's clock may be ahead of the browser's.
 * @param {number} unix_ms
 */
export function age(unix_ms) {
  const ms = Math.max(0, Date.now() - unix_ms);
  return ms < 59_500 ? `${(ms / 1_000).toFixed(0)} s` : duration(Math.max(ms, 60_000));
}

/**
 * @param {string} text
 * @param {number} length
 */
export const shortened = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);

/** @param {number[]} numbers */
export const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 1_024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {unknown[]} rows */
export const rowsLeftOut = (rows) =>
  rows.length > ROWS_MAX ? `${count(rows.length - ROWS_MAX)} more are not shown.` : "";

/** @param {number} rate */
export const perSecond = (rate) => `${rate >= 100 || rate === 0 ? count(Math.round(rate)) : rate.toFixed(1)}/s`;
