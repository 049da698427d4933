// A record's headers. Those of an AMQP message are shown as its properties, typed headers and dead-letter history.

import { decodeEnvelope } from "./amqp.js";
import { preview } from "./bytes.js";
import { h, notice } from "./dom.js";
import { printable } from "./format.js";
import { table } from "./table.js";

/** @import { Field, Value } from "./amqp.js" */
/** @import { Column } from "./table.js" */
/** @import { Bytes, Child } from "./types.js" */
/** @typedef {[name: Bytes, value: Bytes, type?: string]} Header */

const MAX_ROWS = 500;
/** The AMQP properties that are stored as record headers of their own. @type {Bytes[]} */
const COMMON_PROPERTIES = ["content-type", "correlation-id", "reply-to", "message-id"];
const DEATH_FIELDS = { queue: "Queue", reason: "Reason", count: "Count", time: "Time" };

/** @param {Bytes} bytes */
const cell = (bytes) => (typeof bytes === "string" && bytes ? h("code", {}, printable(bytes)) : preview(bytes));

/** @type {Column<Header>[]} */
const COLUMNS = [{ title: "Name", cell: (it) => cell(it[0]) }, { title: "Value", style: "wide", cell: (it) => cell(it[1]) }];

/** @param {Field} field */
const detail = ([name, { text }]) => !Object.hasOwn(DEATH_FIELDS, name) && h("div", {}, cell(`${name}: ${text || '""'}`));

/** @type {Column<Value>[]} */
const DEATH_COLUMNS = [
  ...Object.entries(DEATH_FIELDS).map(([name, title]) => ({ title, cell: (/** @type {Value} */ { fields }) => printable(fields?.find(([it]) => it === name)?.[1].text ?? "") })),
  { title: "Details", style: "wide", cell: (it) => it.fields?.map(detail) },
];

/** @template T @param {string} title @param {Column<T>[]} columns @param {T[]} rows */
const section = (title, columns, rows) =>
  rows.length > 0 && h("section", {},
    h("header", {}, h("h3", {}, title)),
    table(title, columns, rows.slice(0, MAX_ROWS)),
    rows.length > MAX_ROWS && notice("plain", `These are the first ${MAX_ROWS}. Export the record to get the rest.`));

/** @param {Header[]} headers @returns {Child} */
export function headerSections(headers) {
  const stored = headers.findLast(([name]) => name === "amqp");
  const envelope = stored && decodeEnvelope(stored[1]);
  if (!envelope) return section("Headers", COLUMNS, headers);
  const isProperty = (/** @type {Header} */ [name]) => COMMON_PROPERTIES.includes(name);
  // A publisher can give any value the name `x-death`.
  const deaths = envelope.headers.find(([name, { items }]) => name === "x-death" && items?.length && items.every((it) => it.fields));
  /** @type {Header[]} */
  const typed = envelope.headers.filter((it) => it !== deaths).map(([name, { text, type }]) => [name, text, type]);
  const plain = headers.filter((it) => it !== stored && !isProperty(it));
  return [
    section("AMQP properties", COLUMNS, [...envelope.properties, ...headers.filter(isProperty)]),
    section("Dead-letter history (x-death)", DEATH_COLUMNS, deaths?.[1].items ?? []),
    section("Headers", [...COLUMNS, { title: "Type", cell: (it) => it[2] ?? "string" }], [...typed, ...plain]),
  ];
}
