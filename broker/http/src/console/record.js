// The dialog that shows one record.

import { ApiError, read } from "./api.js";
import { detailed, download, preview, toArray, toBase64, toText } from "./bytes.js";
import { dialog } from "./dialog.js";
import { badge, button, figures, h, notice, path, replace, search, span } from "./dom.js";
import { dateTime, printable, size } from "./format.js";
import { headerSections } from "./headers.js";
import { failure, messageOf } from "./live.js";
import { produce } from "./produce.js";
import { schemaLink } from "./schemas.js";

/** @import { Child, LogRecord, Part, Records, SearchPage } from "./types.js" */

/** Marks a record that `read_committed` consumers do not get, or not yet. @param {LogRecord} record */
export const transactionBadge = ({ transaction }) =>
  transaction === "aborted" ? badge("bad", "Aborted") : transaction === "open" && h("span", { title: "Its transaction, or an earlier one, is still open" }, badge("warn", "Pending"));

/** @param {LogRecord} record */
export const decodingBadge = ({ key_error, value_error }) =>
  (value_error ?? key_error) && h("span", { title: printable(value_error ?? key_error ?? "") }, badge("warn", value_error ? "Not decoded" : "Key not decoded"));

/** Whether the key or the value is JSON text that the broker decoded, and not what is stored. @param {LogRecord} record */
export const isDecoded = (record) => record.key_schema_id !== undefined || record.value_schema_id !== undefined;

/** @param {LogRecord} record @param {boolean} decode @param {boolean} [typed] @returns {Promise<LogRecord>} */
async function readAgain({ topic, partition, offset, bytes, transaction }, decode, typed) {
  const [found] = /** @type {Records} */ (await read(`${path`topics/${topic}/records`}${search({ partition, offset, limit: 1, decode, typed, isolation: "read_uncommitted" })}`)).records;
  if (found?.offset !== offset) throw new ApiError(`the record at offset ${offset} has been deleted`, 404);
  return { bytes, transaction, ...found, truncated: false };
}

/** Reads the rest of a record of which a search returned only the beginning. @param {LogRecord} record @param {boolean} [typed] */
export const whole = async (record, typed) => (record.truncated ? readAgain(record, true, typed) : record);

/** The whole record with the bytes that are stored. @param {LogRecord} record */
export const stored = async (record) => (record.truncated || isDecoded(record) ? readAgain(record, false) : record);

/** @param {string} topic @param {number} partition @param {number} offset @returns {Promise<LogRecord>} */
export async function findRecord(topic, partition, offset) {
  const body = { decode: true, forward: true, partition, from: String(offset), until: String(offset + 1), limit: 1, isolation: "read_uncommitted" };
  /** @type {SearchPage} */
  const { records, unavailable } = await read(path`topics/${topic}/search`, { method: "POST", body });
  if (unavailable.length) throw new ApiError(`partition ${partition} is offline`, 503);
  if (records[0]?.offset !== offset) throw new ApiError(`partition ${partition} has no record at offset ${offset}`, 404);
  return records[0];
}

/** @param {string} title @param {string} text */
export function copyButton(title, text) {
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

/** @param {LogRecord} record @param {LogRecord} original As stored. @param {Part} part @param {string} absent */
function section(record, original, part, absent) {
  const [shown, bytes, title] = [record[part], original[part], part === "key" ? "Key" : "Value"];
  const [id, error] = [record[`${part}_schema_id`], record[`${part}_error`]];
  const save = () => bytes && download(`${record.topic}-${record.partition}-${record.offset}.${part}`, [toArray(bytes)]);
  const tools = bytes && span("buttons",
    id !== undefined && copyButton(`Copy ${part} as JSON`, toText(shown)),
    typeof bytes === "string" && id === undefined ? copyButton(`Copy ${part}`, bytes) : copyButton(`Copy ${part} as base64`, toBase64(bytes)),
    part === "value" && button(id === undefined ? "Download" : "Download stored bytes", save));
  return h("section", {},
    h("header", {}, h("h3", {}, title), tools),
    id !== undefined && h("p", { class: "decoding faint" }, "Decoded with ", schemaLink(id, record.topic, part)),
    error && h("div", { class: "decoding" }, notice("warn", h("strong", {}, "Not decoded."), ` ${messageOf(error)}`)),
    shown ? detailed(title, shown) : preview(shown, absent));
}

/** @param {LogRecord} record @param {LogRecord} original As stored. @param {Child} actions */
function content(record, original, actions) {
  const { topic, partition, offset, timestamp, headers, transaction } = record;
  const url = new URL(path`#/topics/${topic}/records?record=${`${partition}:${offset}`}`, location.href).href;
  return [
    figures({
      Partition: String(partition),
      Offset: String(offset),
      Time: dateTime(timestamp, true),
      Size: size(record.bytes),
      ...(transaction && { Transaction: transactionBadge(record) || badge("good", "Committed") }),
    }),
    section(record, original, "key", "null"),
    section(record, original, "value", "tombstone"),
    headerSections(headers),
    h("div", { class: "buttons" }, copyButton("Copy link", url), actions ?? button("Send again", () => produce(topic, record, original))),
  ];
}

/** @param {Promise<LogRecord> | LogRecord} record @param {string} topic @param {Child} [actions] In place of "Send again". */
export function showRecord(record, topic, actions) {
  const body = h("div", { class: "stack" }, h("div", { class: "card loading" }, "Loading…"));
  Promise.resolve(record).then(whole).then(async (it) => content(it, await stored(it), actions)).then((it) => replace(body, it), (error) => replace(body, failure(error)));
  return dialog(`Record in ${topic}`, body, "drawer");
}
