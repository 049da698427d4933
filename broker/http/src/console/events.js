// The events of all brokers: as a page, as a card, and as marks in charts.

import { now, read } from "./api.js";
import { options } from "./dialog.js";
import { badge, empty, h, link, path, search, span } from "./dom.js";
import { capitalized, clock, count, dateTime, label, plural, printable } from "./format.js";
import { listing, selected, table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, ClusterEvent, Page, View } from "./types.js" */

/** More than a broker keeps, so that the events of one kind do not hide the others. */
const ALL_EVENTS = 20_000;

/** @type {Record<string, ["good" | "warn" | "bad" | "plain", string]>} */
const KINDS = {
  broker_down: ["bad", "Broker down"],
  broker_up: ["good", "Broker up"],
  broker_started: ["good", "Broker started"],
  broker_state: ["warn", "Broker state"],
  controller: ["plain", "Controller"],
  replicas: ["plain", "Replicas"],
  rebalance: ["plain", "Rebalance"],
  change: ["warn", "Change"],
};

/** @param {AbortSignal} signal @param {{ group?: string, kind?: string, limit?: number }} [query] @returns {Promise<ClusterEvent[]>} */
export const readEvents = async (signal, query = {}) => /** @type {Api["Events"]} */ (await read(`events${search(query)}`, { signal })).events;

/** A member ID ends in a UUID, of which the first digits are enough to tell members apart. @param {string} message */
const shortened = (message) => printable(message).replace(/(-[0-9a-f]{4})[0-9a-f]{4}(-[0-9a-f]{4}){3}-[0-9a-f]{12}/g, "$1…");

/** @param {ClusterEvent} event */
const textOf = ({ group, message }) => (group === null ? capitalized(printable(message)) : `Group ${label(group)} rebalanced: ${shortened(message)}`);

/** @param {ClusterEvent} event */
function described(event) {
  const { group, message, partitions, count: total } = event;
  if (group !== null) return ["Group ", link(path`groups/${group}`, label(group)), ` rebalanced: ${shortened(message)}`];
  // The names of internal topics' partitions tell a reader nothing.
  const named = partitions.filter((it) => !it.startsWith("__")).slice(0, 3);
  const others = total > named.length && (named.length ? `${count(total - named.length)} more` : plural(total, "partition"));
  return [textOf(event), total > 0 && span("faint", ` · ${[named.join(", "), others].filter(Boolean).join(" and ")}`)];
}

/** @param {ClusterEvent} event */
const when = ({ time }) => h("time", { class: "faint", title: new Date(time).toISOString() }, now() - time < 12 * 36e5 ? clock(time) : dateTime(time));

/** @param {ClusterEvent[]} events */
export const marksOf = (events) =>
  events.filter((it) => it.kind.startsWith("broker_") || it.kind === "rebalance").map((it) => ({ time: it.time, text: textOf(it), tone: KINDS[it.kind][0] }));

/** @param {string} name @param {ClusterEvent[]} events */
export const eventsTable = (name, events) =>
  h("div", { class: "headless" }, table(name, [{ title: "Time", cell: when }, { title: "Event", style: "wide", cell: described }], events));

/** @param {Page} page @returns {View} */
export function eventsPage(page) {
  /** @type {Column<ClusterEvent>[]} */
  const columns = [
    { title: "Time", cell: (it) => h("time", {}, dateTime(it.time)) },
    { title: "Kind", cell: (it) => badge(...(KINDS[it.kind] ?? ["plain", it.kind])) },
    { title: "Event", style: "wide", cell: described },
    { title: "Reported by", cell: (it) => `Broker ${it.reported_by}` },
  ];
  const kinds = { "": "All events", broker: "Brokers", controller: "Controller", replicas: "Leaders and replicas", rebalance: "Rebalances", change: "Deletions and changes" };
  /** @type {(event: { target: HTMLSelectElement }) => void} */
  const change = ({ target }) => list.select({ kind: target.value });
  const list = listing(page, {
    name: "Events",
    async load(selection, signal) {
      const events = await readEvents(signal, { kind: page.query.kind, limit: ALL_EVENTS });
      return { ...selected(events, selection, (it) => `${textOf(it)} ${it.partitions.join(" ")}`), data: null };
    },
    columns: () => columns,
    key: (it) => `${it.time} ${it.reported_by} ${it.group} ${it.message}`,
    empty: () => empty("No events", "Broker failures, leader changes, replica moves, rebalances, deletions and changed settings appear here."),
    controls: h("select", { "aria-label": "Kind of event", change }, options(kinds, page.query.kind)),
  });
  return { content: list.content };
}
