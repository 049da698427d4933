// The dialog that shows one record.

import { ApiError, read } from "./api.js";
import { detailed, download, preview, toArray, toText } from "./bytes.js";
import { dialog } from "./dialog.js";
import { badge, button, figures, h, notice, path, replace, span } from "./dom.js";
import { dateTime, printable, size } from "./format.js";
import { failure } from "./live.js";
import { produce } from "./produce.js";
import { table } from "./table.js";

/** @import { Bytes, Child, LogRecord } from "./types.js" */

/** Marks a record that `read_committed` consumers do not get, or not yet. @param {LogRecord} record */
export const transactionBadge = ({ transaction }) =>
  transaction === "aborted" ? badge("bad", "Aborted") : transaction === "open" && h("span", { title: "Its transaction, or an earlier one, is still open" }, badge("warn", "Pending"));

/** Reads the rest of a record of which a search returned only the beginning. @param {LogRecord} record @returns {Promise<LogRecord>} */
export async function whole(record) {
  const { topic, partition, offset, truncated } = record;
  if (!truncated) return record;
  const [found] = (await read(path`topics/${topic}/records?partition=${partition}&offset=${offset}&limit=1`)).records;
  if (found?.offset !== offset) throw new ApiError(`the record at offset ${offset} has been deleted`, 404);
  return { ...record, ...found, truncated: false };
}

/** @param {string} topic @param {number} partition @param {number} offset @returns {Promise<LogRecord>} */
export async function findRecord(topic, partition, offset) {
  const body = { forward: true, partition, from: String(offset), until: String(offset + 1), limit: 1 };
  const { records, unavailable } = await read(path`topics/${topic}/search`, { method: "POST", body });
  if (unavailable.length) throw new ApiError(`partition ${partition} is offline`, 503);
  if (records[0]?.offset !== offset) throw new ApiError(`partition ${partition} has no record at offset ${offset}`, 404);
  return records[0];
}

/** @param {string} title @param {string} text */
function copyButton(title, text) {
  return button(title, async ({ target }) => {
    const element = /** @type {HTMLElement} */ (target);
    // The clipboard API needs HTTPS or localhost.
    const fallback = () => {
      const area = element.appendChild(h("textarea", { class: "hidden" }, text));
      area.select();
      const isCopied = document.execCommand("copy");
      area.remove();
      element.focus();
      return isCopied;
    };
    const isCopied = await (navigator.clipboard?.writeText(text).then(() => true, fallback) ?? fallback());
    element.textContent = isCopied ? "Copied" : "Could not copy";
    setTimeout(() => (element.textContent = title), 1500);
  });
}

/** @param {LogRecord} record @param {"key" | "value"} part @param {string} absent */
function section(record, part, absent) {
  const [bytes, title] = [record[part], part === "key" ? "Key" : "Value"];
  const save = () => bytes && download(`${record.topic}-${record.partition}-${record.offset}.${part}`, [toArray(bytes)]);
  const tools = bytes && span("buttons", copyButton(typeof bytes === "string" ? `Copy ${part}` : `Copy ${part} as base64`, toText(bytes)), part === "value" && button("Download", save));
  return h("section", {}, h("header", {}, h("h3", {}, title), tools), bytes ? detailed(title, bytes) : preview(bytes, absent));
}

/** @param {LogRecord} record @param {Child} actions */
function content(record, actions) {
  const { topic, partition, offset, timestamp, headers, transaction } = record;
  const url = new URL(path`#/topics/${topic}/records?record=${`${partition}:${offset}`}`, location.href).href;
  const cell = (/** @type {Bytes} */ bytes) => (typeof bytes === "string" && bytes ? h("code", {}, printable(bytes)) : preview(bytes));
  return [
    figures({
      Partition: String(partition),
      Offset: String(offset),
      Time: dateTime(timestamp, true),
      Size: size(record.bytes),
      ...(transaction && { Transaction: transactionBadge(record) || badge("good", "Committed") }),
    }),
    section(record, "key", "null"),
    section(record, "value", "tombstone"),
    headers.length > 0 && h("section", {},
      h("header", {}, h("h3", {}, "Headers")),
      table("Headers", [{ title: "Name", cell: (it) => cell(it[0]) }, { title: "Value", style: "wide", cell: (it) => cell(it[1]) }], headers.slice(0, 500)),
      headers.length > 500 && notice("plain", "These are the first 500 headers. Export the record to get the rest.")),
    h("div", { class: "buttons" }, copyButton("Copy link", url), actions ?? button("Send again", () => produce(topic, record))),
  ];
}

/** @param {Promise<LogRecord> | LogRecord} record @param {string} topic @param {Child} [actions] In place of "Send again". */
export function showRecord(record, topic, actions) {
  const body = h("div", { class: "stack" }, h("div", { class: "card loading" }, "Loading…"));
  Promise.resolve(record).then(whole).then((it) => replace(body, content(it, actions)), (error) => replace(body, failure(error)));
  return dialog(`Record in ${topic}`, body, "drawer");
}
