// What a queue has beyond its share group: a kind, consumers of any protocol, drops, declarations and bindings.

import { read } from "./api.js";
import { CLIENT_COLUMNS, protocolName } from "./clients.js";
import { badge, card, empty, h, link, notice, path, span } from "./dom.js";
import { capitalized, count, label, printable } from "./format.js";
import { live, messageOf } from "./live.js";
import { PAGE_ROWS, table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Page, Queue, View } from "./types.js" */

/** @type {Record<string, string>} */
const KINDS = { share: "Share group", named: "Named", jobs: "Jobs" };
const MAX_BINDINGS = 500;

/** @param {string} name @param {AbortSignal} [signal] @returns {Promise<Queue>} */
export const readQueue = (name, signal) => read(path`queues/${name}`, { signal });

/** @param {string} kind */
export const kindName = (kind) => KINDS[kind] ?? protocolName(kind);

/** @param {Queue} queue */
export const kindOf = ({ name, kind }) => (kind === "jobs" ? link(path`jobs/${name}`, kindName(kind)) : kindName(kind));

/** @param {Queue} queue */
export const hasConsumers = ({ state, consumers }) => consumers.length > 0 || state !== "Empty";

/** Links to the list of exchanges, because a queue's description does not name its virtual host. @param {string} name */
export const exchangeLink = (name) => (name && name !== "amq.default" ? link(path`exchanges?filter=${name}`, label(name)) : "amq.default");

/** @param {Queue} queue */
export const warnings = (queue) => queue.warnings.map((it) => notice("warn", messageOf(it)));

/** @param {Queue} queue */
export const consumersCard = ({ name, consumers }) =>
  card("Consumers", consumers.length > PAGE_ROWS && link(path`clients?consumes=${name}`, `All ${count(consumers.length)}`),
    consumers.length
      ? table("Consumers", CLIENT_COLUMNS, consumers.slice(0, PAGE_ROWS), { key: (it) => it.id })
      : empty("No consumers listed", "A worker that polls over HTTP or SQS is listed only while it is connected."));

/** @type {Column<[string, number]>[]} */
const DROP_COLUMNS = [
  { title: "Reason", style: "wide", cell: ([reason]) => capitalized(reason.replaceAll("_", " ")) },
  { title: "Records", style: "number", cell: ([, records]) => count(records) },
];

/** @param {Queue} queue */
export function dropsCard({ dropped }) {
  const drops = Object.entries(dropped).filter(([, records]) => records > 0);
  return drops.length > 0 && card("Dropped", span("faint", "since the brokers started"), table("Dropped", DROP_COLUMNS, drops));
}

/** @type {Column<Queue["declarations"][0]["attributes"][0]>[]} */
const ATTRIBUTE_COLUMNS = [
  { title: "Name", cell: (it) => h("code", {}, label(it.name)) },
  { title: "Declared value", style: "wide", cell: (it) => [h("code", {}, label(it.value)), !it.has_effect && [" ", badge("warn", "No effect")]] },
];

/** @type {Column<Queue["bindings"][0]>[]} */
const BINDING_COLUMNS = [
  { title: "Exchange", style: "name", cell: (it) => exchangeLink(it.exchange) },
  { title: "Routing key", cell: (it) => h("code", {}, label(it.routing_key)) },
  { title: "Arguments", style: "wide", cell: (it) => printable(it.arguments) },
];

/** @param {Queue} queue */
function declared({ name, declarations, bindings, settings }) {
  if (!declarations.length) return h("div", { class: "card" }, empty("No declarations", "No AMQP or SQS client has declared this queue."));
  const overrides = settings.filter((it) => it.declared !== null).map((it) => it.name);
  return [
    overrides.length > 0 && notice("plain", "These ", link(path`queues/${name}/settings`, "settings"), ` override the declared values: ${overrides.join(", ")}.`),
    declarations.map(({ protocol, attributes }) => {
      const title = `${protocolName(protocol)} declaration`;
      return card(title, null, attributes.length ? table(title, ATTRIBUTE_COLUMNS, attributes) : empty("Only defaults"));
    }),
    declarations.some((it) => it.protocol === "amqp") && card("Bindings", bindings.length > MAX_BINDINGS && span("faint", `${MAX_BINDINGS} of ${count(bindings.length)}`),
      bindings.length ? table("Bindings", BINDING_COLUMNS, bindings.slice(0, MAX_BINDINGS)) : empty("No bindings", "The default exchange routes to this queue by its name.")),
  ];
}

/** @param {Page} page @returns {View} */
export const declarationsView = (page) =>
  ({ content: live(page.signal, (signal) => readQueue(page.name, signal), (queue) => [warnings(queue), declared(queue)]).element });
