/** Durations and dates, as `docs/reference/times.md` lists them. */

const UNITS = [
  [6.048e8, ["w", "wk", "wks", "week", "weeks"]],
  [8.64e7, ["d", "day", "days"]],
  [3.6e6, ["h", "hr", "hrs", "hour", "hours"]],
  [6e4, ["m", "min", "mins", "minute", "minutes"]],
  [1e3, ["s", "sec", "secs", "second", "seconds"]],
  [1, ["ms", "msec", "msecs", "milli", "millis", "millisecond", "milliseconds"]],
  [1e-3, ["us", "µs", "usec", "usecs", "micro", "micros", "microsecond", "microseconds"]],
  [1e-6, ["ns", "nsec", "nsecs", "nano", "nanos", "nanosecond", "nanoseconds"]],
] as const;

type Unit = (typeof UNITS)[number][1][number];
type Term = `${number}${Unit | Capitalize<Unit>}`;
type Clock = `${number}:${number}:${number}`;

/**
 * A text such as `"30s"`, `"1h30m"` or `"2 weeks"`, a `Temporal.Duration`, or a number of
 * milliseconds: `keep: 3600` is 3.6 seconds.
 */
export type Duration =
  | number
  | Term
  | `${Term}${"" | " " | ", "}${number}${string}`
  | Clock
  | `P${string}`
  | { readonly [Symbol.toStringTag]: "Temporal.Duration" };

/** A duration from now, a `Date`, a `Temporal.Instant`, or an ISO date. Without a zone, it is local time. */
export type Moment = Duration | Date | { readonly epochMilliseconds: number } | string;

/** The first pause and the longest one, also as in `"1s..10m"`, or one constant pause. */
export type BackOff =
  readonly [Duration, Duration] | `${number}${string}..${number}${string}` | Duration;

const UNIT_MS = new Map<string, number>(
  UNITS.flatMap(([ms, names]) => names.map((name) => [name, ms] as const)),
);
const TERM = /(\d+(?:\.\d*)?|\.\d+)\s*([A-Za-zµ]+)(?:,\s)?\s*/g;
const CLOCK = /(\d+):(\d+):([\d.]+)$/;
/** A month, which would be an M before the T, has no fixed length. */
const ISO_DURATION = /^P([\dWD]*)(?:T([\d.HMS]+))?$/;
const DATE = /^(\d{4}-|\d{8}(T|$))/i;
const LOCAL_DATE = /^(\d{4})-?(\d\d)-?(\d\d)(?:[T ](\d\d)(?::?(\d\d)(?::?(\d\d(?:\.\d+)?))?)?)?$/i;

/** Converts a duration to milliseconds, and throws a `RangeError` if it is invalid. */
export function toMs(duration: Duration): number;
export function toMs(duration: Duration | undefined): number | undefined;
export function toMs(duration: Duration | undefined): number | undefined {
  if (duration === undefined) return undefined;
  if (typeof duration === "number" && duration >= 0 && duration < Infinity) return duration;
  // A list of one text would pass for that text.
  const ms = Array.isArray(duration) ? NaN : parseDuration(String(duration).trim());
  if (!Number.isFinite(ms)) {
    throw new RangeError(
      `a duration is milliseconds, or a text in units up to weeks such as "1h30m", not ${duration}`,
    );
  }
  return ms;
}

/** Writes a duration as the node reads it. */
export function toSeconds(duration: Duration | undefined): string | undefined {
  return duration === undefined ? undefined : (toMs(duration) / 1000).toFixed(3);
}

/** Writes the first and the longest pause of a back-off as the node reads them. */
export function toRange(backOff: BackOff | undefined): string | undefined {
  // Programs without types pass null too.
  if (backOff === undefined || backOff === null) return undefined;
  const pauses = (
    typeof backOff === "string" ? backOff.split("..") : [backOff].flat()
  ) as Duration[];
  if (pauses.length < 1 || pauses.length > 2) {
    throw new RangeError(`a back-off is the first pause and the longest one, not ${backOff}`);
  }
  return `${toSeconds(pauses[0])}..${toSeconds(pauses.at(-1))}`;
}

/** Writes a delay as the node reads it. One that has passed, as `due - Date.now()` may have, is zero. */
export function toDelay(delay: Moment | undefined): string | undefined {
  if (typeof delay === "number") return toSeconds(Math.max(delay, 0));
  const isAge = typeof delay === "string" && delay.trim().endsWith(" ago");
  return isAge || delay === null ? toSeconds(delay as Duration) : toMoment(delay);
}

/** Writes a point in time as the node reads it, which does not know this machine's zone. */
export function toMoment(moment: Moment | undefined): string | undefined {
  if (typeof moment === "string") {
    const text = moment.trim();
    return DATE.test(text) ? withZone(text) : toSeconds(text.replace(/ ago$/, "") as Duration);
  }
  if (typeof moment !== "object") return toSeconds(moment);
  if ("toISOString" in moment) return moment.toISOString();
  if ("epochMilliseconds" in moment) return new Date(moment.epochMilliseconds).toISOString();
  return toSeconds(moment);
}

/** Returns milliseconds, or a number that is not finite if the text is no duration. */
function parseDuration(text: string): number {
  const iso = ISO_DURATION.exec(text);
  const terms = iso ? iso.slice(1).join("").toLowerCase() : text.replace(CLOCK, "$1h$2m$3s");
  if (terms === "" || terms.replace(TERM, "") !== "") return NaN;
  let totalMs = 0;
  let previousUnitMs = Infinity;
  for (const [, count, unit = ""] of terms.matchAll(TERM)) {
    // For systemd, M is a month.
    const unitMs = unit === "M" ? undefined : UNIT_MS.get(unit.toLowerCase());
    if (unitMs === undefined || unitMs >= previousUnitMs) return NaN;
    totalMs += Number(count) * unitMs;
    previousUnitMs = unitMs;
  }
  return totalMs;
}

/** Converts a date without a zone to UTC, and leaves any other to the node. */
function withZone(text: string): string {
  const fields = LOCAL_DATE.exec(text);
  if (!fields) return text;
  const [, year, month, day, hour = "00", minute = "00", second = "00"] = fields;
  const date = new Date(`${year}-${month}-${day}T${hour}:${minute}:${second}`);
  // `Date` turns the 30th of February into a day in March.
  if (date.getDate() !== Number(day)) throw new RangeError(`there is no such date as ${text}`);
  return date.toISOString();
}
