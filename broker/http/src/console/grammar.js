// Asks the broker what a typed time, duration, size or position means. The console has no parser for them.

import { read } from "./api.js";

/** The value, and `text`, which tells the user what was understood. @template T @typedef {{ value: T, text: string }} Understood */

/** A time without a zone is in the browser's zone, like the times shown. @param {Record<string, string>} question */
function ask(question) {
  const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  return read("parse", { method: "POST", body: { ...question, zone } });
}

/**
 * Gives milliseconds since 1970 for a time, milliseconds for a duration, and bytes for a size. A position, which is an offset, a distance or
 * a time, comes in the API's syntax, where a time is an instant such as `@2026-02-14T07:00:00.000Z`. Bad input throws the broker's message.
 * A retention is a duration, or -1 for `unlimited`. A comparison comes back with instants in place of its relative times.
 * @template {"time" | "duration" | "retention" | "size" | "position" | "comparison"} Kind
 * @param {Kind} kind @param {string} text @returns {Promise<Understood<Kind extends "position" | "comparison" ? string : number>>}
 */
export async function understand(kind, text) {
  return ask({ kind, text });
}

/** Converts `7d`, `2 GiB` or `unlimited` to the number that a setting or quota takes. Other text stays. @param {string} name @param {string} text @returns {Promise<string>} */
export async function plainSetting(name, text) {
  return (await ask({ kind: "setting", name, text })).value;
}
