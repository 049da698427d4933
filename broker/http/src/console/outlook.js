// What an operator asks of the cluster: whether it survives a loss, how full it is, and who uses it.

import { read } from "./api.js";
import { badge, card, empty, h, meter, notice, span } from "./dom.js";
import { amount, and, byteRate, capitalized, count, label, NONE, printable, rate, size } from "./format.js";
import { live } from "./live.js";
import { table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Capacity, Page, Survival, Top, View } from "./types.js" */

/** @param {string} text */
const sentence = (text) => `${capitalized(printable(text))}.`;

/** @param {number[]} brokers */
const silence = (brokers) =>
  brokers.length > 0 && notice("warn", `The figures of ${brokers.length > 1 ? "brokers" : "broker"} ${and(brokers)} are missing. A broker that is down or runs an older version reports none.`);

/** @param {Survival} answer */
function survivalCard({ survival, warnings }) {
  /** @type {Column<Survival["survival"][0]>[]} */
  const columns = [
    { title: "If", cell: ({ kind, name }) => (name ? `${capitalized(kind)} ${label(name)} is lost` : "All brokers restart in turn") },
    { title: "Survives", cell: ({ survives }) => (survives ? badge("good", "Yes") : badge("bad", "No")) },
    { title: "Why not", style: "wide", cell: ({ risks }) => (risks.length ? sentence(risks.join("; ")) : NONE) },
  ];
  const content = survival.length ? table("Survival", columns, survival, { key: ({ kind, name }) => `${kind} ${name}` }) : empty("A single broker survives no failure");
  return [warnings.map((text) => notice("warn", sentence(text))), card("Survival", false, content)];
}

/** @param {number | null} percent */
const gauge = (percent) => (percent === null ? NONE : span("inline", meter(Math.min(1, percent / 100), percent > 90 ? "bad" : percent > 75 ? "warn" : ""), `${percent} %`));

/** @param {Capacity} answer */
function capacityCard({ resources, outlook, silent_nodes: silent }) {
  /** @type {Record<string, (value: number) => string>} */
  const formats = { cpu: amount, memory: size, disk: size, replicas: count };
  /** @type {Column<Capacity["resources"][0]>[]} */
  const columns = [
    { title: "Broker", cell: ({ broker }) => h("strong", { class: "accent" }, String(broker)) },
    { title: "Resource", cell: ({ resource, part }) => [resource === "cpu" ? "CPU" : capitalized(resource), part && span("faint", ` ${part}`)] },
    { title: "Used", style: "number minor", cell: ({ resource, used, limit }) => `${formats[resource](used)} of ${formats[resource](limit)}` },
    { title: "Now", cell: (row) => gauge(row.percent) },
    { title: "Broker lost", cell: (row) => gauge(row.percent_broker_lost) },
    { title: "Rack lost", cell: (row) => gauge(row.percent_rack_lost) },
    { title: "Days left", style: "number", cell: (row) => amount(row.days_left) },
  ];
  const rows = table("Capacity", columns, resources, { key: ({ broker, resource }) => `${broker} ${resource}` });
  return [silence(silent), notice("plain", outlook.map(sentence).join(" ")), card("Capacity", false, rows)];
}

/** @param {Top["rows"]} rows @param {string} kind */
function topCard(rows, kind) {
  const isSender = kind === "user" || kind === "client";
  /** @type {(Column<Top["rows"][0]> | false)[]} */
  const columns = [
    { title: capitalized(kind), style: "name", cell: ({ name, user }) => [label(name), user && h("small", { class: "description" }, label(user))] },
    { title: "In", style: "number", cell: (row) => byteRate(row.write_bytes) },
    { title: "Out", style: "number", cell: (row) => byteRate(row.read_bytes) },
    isSender && { title: "Throttled", style: "number", cell: (row) => `${row.throttled_percent} %` },
    isSender && { title: "Topics", style: "wide", cell: ({ topics }) => topics.join(", ") || NONE },
    !isSender && { title: "Records in", style: "number", cell: (row) => rate(row.write_records) },
    !isSender && { title: "Records out", style: "number", cell: (row) => rate(row.read_records) },
    kind === "partition" && { title: "Most frequent keys", style: "wide", cell: ({ keys }) => keys.map(({ key, percent }) => `${label(key)} (${percent} %)`).join(", ") || NONE },
  ];
  const title = `Busiest ${kind}s`;
  const own = rows.filter((row) => row.kind === kind);
  return card(title, false, own.length ? table(title, columns, own, { key: ({ name, user }) => `${user} ${name}` }) : empty("No traffic"));
}

/** @param {Top} answer */
function topCards({ rows, racks, silent_nodes: silent, truncated }) {
  /** @type {Column<Top["racks"][0]>[]} */
  const columns = [
    { title: "Traffic", style: "wide", cell: ({ traffic }) => capitalized(traffic) },
    { title: "Within racks", style: "number", cell: (row) => byteRate(row.within) },
    { title: "Between racks", style: "number", cell: (row) => byteRate(row.between) },
    { title: "Unknown", style: "number", cell: (row) => byteRate(row.unknown) },
  ];
  return [
    silence(silent),
    truncated && notice("warn", "A broker reports only its busiest clients and partitions, so some sums are too low."),
    ["user", "client", "topic", "partition"].map((kind) => topCard(rows, kind)),
    card("Racks", false, table("Racks", columns, racks, { key: ({ traffic }) => traffic })),
  ];
}

/** @template T @param {string} route @param {(answer: T) => import("./types.js").Child} render @returns {(page: Page) => View} */
const view = (route, render) => (page) => ({ content: live(page.signal, (signal) => read(route, { signal }), render).element });

export const OUTLOOK_VIEWS = {
  Survival: view("cluster/survival", survivalCard),
  Capacity: view("cluster/capacity", capacityCard),
  Top: view("cluster/top?seconds=2&limit=10", topCards),
};
