// The dialog that produces a record, which may be a copy of an existing one.

import { send } from "./api.js";
import { toText } from "./bytes.js";
import { ask, choice, field, row, textField } from "./dialog.js";
import { button, h, path } from "./dom.js";

/** @import { Bytes, LogRecord } from "./types.js" */

/**
 * Returns a function that reads a field. An unchanged field gives the original bytes, which an input cannot always
 * hold: it changes line endings, and shows binary data as base64.
 * @param {Element} wrapper @param {Bytes} original @returns {() => Bytes}
 */
function reader(wrapper, original) {
  const input = /** @type {HTMLInputElement} */ (wrapper.querySelector("input, textarea"));
  const shown = input.value;
  return () => (input.value === shown ? original : original && typeof original === "object" ? { base64: input.value } : input.value);
}

/** @param {string} title @param {Bytes} bytes */
const titled = (title, bytes) => (bytes && typeof bytes === "object" ? `${title} (base64)` : title);

/** @param {string} topic @param {LogRecord} [original] */
export function produce(topic, original) {
  /** @type {Map<Element, () => [Bytes, Bytes]>} */
  const headers = new Map();
  const headerRows = h("div", { class: "stack" });
  /** @param {[Bytes, Bytes]} header */
  const addHeader = ([name, value]) => {
    const fields = [field(titled("Header name", name), "", { value: toText(name), required: true }), field(titled("Header value", value), "", { value: toText(value) })];
    const remove = () => {
      headers.delete(element);
      element.remove();
      add.focus();
    };
    const element = headerRows.appendChild(row(fields, button("Remove", remove, { "aria-label": "Remove header" })));
    const [readName, readValue] = [reader(fields[0], name), reader(fields[1], value)];
    headers.set(element, () => [readName(), readValue()]);
    return element;
  };
  const add = button("Add header", () => addHeader(["", ""]).querySelector("input")?.focus());
  original?.headers.forEach(addHeader);

  const { key = null, value = "" } = original ?? {};
  const [keyField, valueField] = [field(titled("Key", key), "key", { value: toText(key), placeholder: "none" }), textField("Value", "value", toText(value), { rows: 6 })];
  const [readKey, readValue] = [reader(keyField, key), reader(valueField, value)];
  const format = value === null ? "tombstone" : typeof value === "string" ? "text" : "base64";
  const content = [
    keyField,
    valueField,
    row(
      choice("Value format", "format", { text: "Text or JSON", base64: "Base64", tombstone: "Tombstone (no value)" }, format),
      field("Partition", "partition", { type: "number", min: 0, placeholder: "by key" }),
    ),
    row(field("Delay in queues", "delay", { placeholder: "such as 90s" }), field("Priority in queues", "priority", { type: "number", min: 0, max: 255, placeholder: "0" })),
    headerRows,
    h("div", {}, add),
  ];
  ask(`Produce to ${topic}`, content, "Produce", async (it) => {
    if (it.format === "tombstone" && it.value) throw new Error("A tombstone has no value. Clear the value, or choose another format.");
    const extra = [["alluvium-delay", it.delay.trim()], ["alluvium-priority", it.priority]].filter(([, text]) => text);
    const kept = [...headers.values()].map((header) => header()).filter(([name]) => !extra.some(([replaced]) => replaced === name));
    const record = {
      key: it.key ? readKey() : key === "" ? "" : null,
      value: it.format === "tombstone" ? null : it.format === "base64" ? { base64: it.value.replace(/\s/g, "") } : toText(readValue()),
      headers: [...kept, ...extra],
      ...(it.partition && { partition: Number(it.partition) }),
    };
    const { offsets: [{ partition, offset }] } = await send("POST", path`topics/${topic}/records`, { records: [record] });
    dispatchEvent(new Event("produced"));
    return `Produced to partition ${partition} at offset ${offset}.`;
  });
}
