// Formats numbers, sizes, times and users' text.

/** @typedef {number | null | undefined} Figure */

export const NONE = "–";
const MAX_LONG = "9223372036854775807";
/** The value with which each of these queue settings turns its limit off. */
const NO_LIMIT = new Map(Object.entries({
  "share.delivery.count.limit": "32767",
  "share.record.ttl.ms": "0",
  "share.max.records": "-1",
  "amqp.max.length": "-1",
  "amqp.max.length.bytes": "-1",
  "amqp.expires.ms": "-1",
  "amqp.consumer.timeout.ms": "-1",
}));
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
/** @type {[string, string, number][]} */
const TIME_UNITS = [["d", "day", 864e5], ["h", "hour", 36e5], ["min", "minute", 6e4], ["s", "second", 1e3]];

/** @param {number} value */
const digits = (value) => (value < 9.95 ? String(Number(value.toFixed(value < 0.1 ? 2 : 1))) : WHOLE.format(value));

/** @param {Figure} value */
export const count = (value) => (value == null ? NONE : WHOLE.format(value));
/** @param {Figure} value */
export const amount = (value) => (value == null ? NONE : value < 1e5 ? digits(value) : SHORT.format(value));
/** @param {Figure} value */
export const short = (value) => (value == null ? NONE : SHORT.format(value));
/** @param {Figure} value */
export const rate = (value) => (value == null ? NONE : `${amount(value)}/s`);
/** @param {Figure} value */
export const byteRate = (value) => (value == null ? NONE : `${size(value)}/s`);
/** @param {number} number @param {string} noun */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
/** Leaves a text alone that begins with a name, such as views-0 or start.position. @param {string} text */
export const capitalized = (text) => (/^[a-z']+[.,:;?]?(\s|$)/.test(text) ? text.charAt(0).toUpperCase() + text.slice(1) : text);
/** @param {(string | number)[]} items */
export const and = (items) => new Intl.ListFormat("en").format(items.map(String));
/** @template T @param {T[]} items @param {(item: T) => Figure} of */
export const sum = (items, of) => items.reduce((total, item) => total + (of(item) ?? 0), 0);

/** @param {Figure} bytes */
export function size(bytes) {
  if (bytes == null) return NONE;
  const power = Math.min(5, Math.floor(Math.log10(Math.max(1, bytes * 1.0005)) / 3));
  return `${digits(bytes / 1000 ** power)} ${["B", "kB", "MB", "GB", "TB", "PB"][power]}`;
}

/** @param {Figure} ms */
export function duration(ms) {
  if (ms == null) return NONE;
  const [unit, , length] = TIME_UNITS.find(([, , length]) => ms >= (length > 1e3 ? 2 : 1) * length) ?? ["ms", "", 1];
  return `${length > 1e3 ? Math.round(ms / length) : digits(ms / length)} ${unit}`;
}

/** A duration for use in a sentence. @param {number} ms */
export function longDuration(ms) {
  const [, unit, length] = TIME_UNITS.find(([, , length]) => ms >= 2 * length) ?? TIME_UNITS[3];
  return plural(Math.max(1, Math.round(ms / length)), unit);
}

/** @param {number} value */
const two = (value) => String(value).padStart(2, "0");

/** The local time of day. @param {number} ms */
export function clock(ms, withSeconds = true) {
  const it = new Date(ms);
  return [it.getHours(), it.getMinutes(), ...(withSeconds ? [it.getSeconds()] : [])].map(two).join(":");
}

/** The local date and time. @param {number} ms */
export function dateTime(ms, withMilliseconds = false) {
  const it = new Date(ms);
  if (ms < 0 || Number.isNaN(it.getTime())) return ms === -1 ? NONE : String(ms);
  const fraction = withMilliseconds ? `.${String(it.getMilliseconds()).padStart(3, "0")}` : "";
  return `${it.getFullYear()}-${two(it.getMonth() + 1)}-${two(it.getDate())} ${clock(ms)}${fraction}`;
}

/** Escapes the characters that are invisible or change the direction of text. Tabs and line feeds stay. @param {string} text */
export const printable = (text) =>
  text.replace(/[^\P{Cc}\t\n]|\p{Bidi_Control}/gu, (it) => `\\u${it.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Formats the name of a group, user or client, which may be any text. @param {string} name */
export function label(name) {
  const shown = printable(name ?? "").replaceAll("\n", "\\n");
  // Without quotes, an empty name or a space at its edge would be invisible.
  return shown && shown.trim() === shown ? shown : `"${shown}"`;
}

/** A group's or queue's name as its clients know it. @param {{ name: string, amqp?: import("./types.js").AmqpName | null }} group */
export const groupLabel = ({ name, amqp }) => (amqp ? `${label(amqp.name)}${amqp.vhost === "/" ? "" : ` (${label(amqp.vhost)})`}` : label(name));

/** Writes a setting's value in the largest unit that divides it. @param {string} name @param {string} value */
export function settingValue(name, value) {
  if (value === MAX_LONG || value === NO_LIMIT.get(name)) return "unlimited";
  if (!/\.(ms|bytes)$/.test(name) || !/^-?\d+$/.test(value)) return value;
  const number = Number(value);
  if (number === -1 && name.includes("retention")) return "unlimited";
  if (number <= 0) return value;
  if (name.endsWith(".ms")) {
    const unit = TIME_UNITS.find(([, , length]) => number % length === 0);
    return unit ? plural(number / unit[2], unit[1]) : `${count(number)} ms`;
  }
  const power = [4, 3, 2, 1].find((it) => number % 1024 ** it === 0);
  return power ? `${count(number / 1024 ** power)} ${"KMGT"[power - 1]}iB` : plural(number, "byte");
}

export const POSITION_HELP = "start, end, an offset, a local time such as 2026-02-14 08:00, or 15m ago";
