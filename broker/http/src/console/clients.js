// The connections of all protocols on all brokers, and closing one.

import { read, send } from "./api.js";
import { ask, options } from "./dialog.js";
import { button, empty, h, link, notice, path, search, span } from "./dom.js";
import { and, byteRate, count, dateTime, label, NONE } from "./format.js";
import { listing, selected } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Client, Clients, Page, View } from "./types.js" */

/** @type {Record<string, string>} */
const PROTOCOLS = { kafka: "Kafka", http: "HTTP", grpc: "gRPC", sqs: "SQS", amqp: "AMQP", mqtt: "MQTT" };
const SHOWN_SOURCES = 3;

/** @param {string} protocol */
export const protocolName = (protocol) => PROTOCOLS[protocol] ?? protocol;

/** @param {Client} client */
function close({ id, protocol, address, user }) {
  const text = `This ends the ${protocolName(protocol)} connection${user ? ` of ${label(user)}` : ""}. Records that it has not acknowledged may be delivered again. Most clients reconnect by themselves.`;
  ask(`Close the connection from ${address}?`, h("p", {}, text), "Close connection", () => send("DELETE", path`clients/${id}`).then(() => "The connection was closed."), "danger");
}

/** @param {Client} client */
function sources({ consumes }) {
  const shown = consumes.slice(0, SHOWN_SOURCES).map(({ kind, name }) =>
    h("div", {}, span("faint", `${kind} `), ["queue", "group", "topic"].includes(kind) ? link(path`${kind}s/${name}`, label(name)) : h("code", {}, label(name))));
  return shown.length ? [shown, consumes.length > shown.length && span("faint", `and ${count(consumes.length - shown.length)} more`)] : NONE;
}

/** @param {string | null} text */
const below = (text) => text && h("small", { class: "description" }, label(text));

/** @type {Column<Client>[]} */
export const CLIENT_COLUMNS = [
  { title: "Client", style: "name", cell: (it) => [it.client_id ? label(it.client_id) : span("faint", "unnamed"), below(it.software)] },
  { title: "Protocol", cell: (it) => protocolName(it.protocol) },
  { title: "User", style: "name", cell: (it) => (it.user ? label(it.user) : NONE) },
  { title: "Address", cell: (it) => [it.address, below(`to broker ${it.node}`)] },
  { title: "Consumes", style: "name", cell: sources },
  { title: "Connected", style: "number minor", sort: "connected", cell: (it) => h("time", {}, dateTime(it.connected_ms)) },
  { title: "In", style: "number", sort: "in", cell: (it) => byteRate(it.bytes_in_rate) },
  { title: "Out", style: "number", sort: "out", cell: (it) => byteRate(it.bytes_out_rate) },
  { title: "Actions", style: "actions", cell: (it) => button("Close", () => close(it), { "aria-label": `Close ${it.address}` }) },
];

/** @type {Record<string, (client: Client) => number>} */
const ORDERS = { connected: (it) => it.connected_ms, in: (it) => it.bytes_in_rate, out: (it) => it.bytes_out_rate };

/** @param {Client} it */
const searchedText = (it) => [it.client_id, it.software, it.protocol, it.user, it.address, ...it.consumes.map(({ name }) => name)].join(" ");

/** @param {Clients} clients */
const gaps = ({ silent_nodes: silent, truncated }) => [
  silent.length > 0 && notice("warn", `The clients of ${silent.length > 1 ? "brokers" : "broker"} ${and(silent)} are missing. A broker that is down reports none.`),
  truncated && notice("warn", "There are too many connections to list, and the filter covers only the listed ones. Choose a protocol, or use ", h("code", {}, "alluvium client list"), "."),
];

/** @param {Page} page @returns {View} */
export function clientsPage(page) {
  const { consumes } = page.query;
  /** @type {(event: { target: HTMLSelectElement }) => void} */
  const change = ({ target }) => list.select({ protocol: target.value });
  const list = listing(page, {
    name: "Clients",
    sort: "connected",
    async load(selection, signal) {
      /** @type {Clients} */
      const data = await read(`clients${search({ protocol: page.query.protocol, consumes })}`, { signal });
      return { ...selected(data.clients, selection, searchedText, ORDERS), data };
    },
    columns: () => CLIENT_COLUMNS,
    key: (it) => it.id,
    above: (data) => data && gaps(data),
    empty: () => empty("No clients"),
    controls: [
      h("select", { "aria-label": "Protocol", change }, options({ "": "All protocols", ...PROTOCOLS }, page.query.protocol)),
      consumes && h("p", {}, `Only the consumers of ${label(consumes)}. `, link("clients", "Show all")),
    ],
  });
  return { content: list.content };
}
