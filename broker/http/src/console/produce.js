// The dialog that produces a record, which may be a copy of an existing one.

import { ApiError, read, send } from "./api.js";
import { toArray, toText } from "./bytes.js";
import { ask, choice, field, row, textField } from "./dialog.js";
import { button, h, path, search } from "./dom.js";
import { understand } from "./grammar.js";
import { messageOf } from "./live.js";
import { typeName } from "./schemas.js";

/** @import { Api, Bytes, LogRecord, Part, Schema } from "./types.js" */

const REGISTRY_TIMEOUT_MS = 20_000;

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

/**
 * Adds schemas to a choice of formats, with their IDs as the values: that of the copied record, and the topic's latest.
 * The latest becomes the default for a new record, unless the user has chosen a format.
 * @param {HTMLElement} wrapper @param {string} topic @param {Part} part @param {LogRecord | undefined} original
 */
function offerSchemas(wrapper, topic, part, original) {
  const select = /** @type {HTMLSelectElement} */ (wrapper.querySelector("select"));
  const own = original?.[`${part}_schema_id`];
  /** @type {Set<string>} */
  const protobuf = new Set();
  let usesDefault = !original;
  select.addEventListener("change", () => (usesDefault = false));
  /** @param {number} id @param {string} title @param {boolean} selected */
  function offer(id, title, selected) {
    select.append(h("option", { value: id, selected }, title));
    wrapper.hidden = false;
  }
  /** @param {Schema} latest */
  function offerLatest({ id, version, schemaType }) {
    if (schemaType === "PROTOBUF") protobuf.add(String(id));
    if (id !== own) offer(id, `${typeName(schemaType)} from JSON, latest schema (version ${version})`, usesDefault);
  }
  if (own !== undefined) offer(own, `From JSON, the original's schema (ID ${own})`, true);
  /** Resolves to the reason why it is unknown whether the topic has a schema. @returns {Promise<string | void>} */
  const loadLatest = () =>
    read(path`/subjects/${`${topic}-${part}`}/versions/latest`, { signal: AbortSignal.timeout(REGISTRY_TIMEOUT_MS) }).then(offerLatest, (error) => {
      const isAnswer = error instanceof ApiError && error.status >= 400 && error.status < 500;
      return isAnswer ? undefined : messageOf(error);
    });
  const latest = loadLatest();
  const loaded = Promise.allSettled([
    latest,
    own !== undefined && read(path`/schemas/ids/${own}`).then((it) => it.schemaType === "PROTOBUF" && protobuf.add(String(own))),
  ]);
  let retried = latest;
  /** Waits until the default is known, and returns the format. If it stays unknown, the first call fails. */
  async function format() {
    if (usesDefault && (await retried)) retried = loadLatest();
    const problem = usesDefault && (await retried);
    if (!problem) return select.value;
    usesDefault = false;
    throw new Error(`The schema of the topic's ${part}s could not be read. ${problem} Choose Produce again to send the ${part} as it is.`);
  }
  return { loaded, format, isProtobuf: () => protobuf.has(select.value) };
}

/** Whether a Protobuf value is known to be of its schema's first message, which the broker encodes by default. @param {Bytes} value */
function isFirstMessage(value) {
  const bytes = toArray(value ?? "");
  return bytes[0] === 0 && bytes[5] === 0;
}

/** @param {string} topic @param {LogRecord} [original] A record to copy, as it is shown. @param {LogRecord} [stored] The same, as it is stored. */
export function produce(topic, original, stored) {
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
  const keyFormat = choice("Key format", "keyFormat", { plain: "As entered" });
  const valueFormat = choice("Value format", "format", { text: "Text or JSON", base64: "Base64", tombstone: "Tombstone (no value)" }, format);
  const message = field("Protobuf message", "message", { placeholder: "the first in the schema" });
  keyFormat.hidden = message.hidden = true;
  const keySchemas = offerSchemas(keyFormat, topic, "key", original);
  const schemas = offerSchemas(valueFormat, topic, "value", original);
  const showMessage = () => (message.hidden = !schemas.isProtobuf());
  void schemas.loaded.then(showMessage);
  const content = [
    keyField,
    keyFormat,
    valueField,
    valueFormat,
    message,
    row(field("Partition", "partition", { type: "number", min: 0, placeholder: "by key" }), field("Delay in queues", "delay", { placeholder: "such as 90s" }), field("Priority in queues", "priority", { type: "number", min: 0, max: 255, placeholder: "0" })),
    headerRows,
    h("div", {}, add),
  ];
  /** @type {HTMLDialogElement} */
  const dialog = ask(`Produce to ${topic}`, content, "Produce", async (values) => {
    const [chosenForKey, chosenForValue] = await Promise.all([keySchemas.format(), schemas.format()]);
    // The user may have cancelled during that wait.
    if (!dialog.open) return;
    /** @type {Record<string, string>} */
    const it = { ...values, keyFormat: chosenForKey, format: chosenForValue };
    if (it.format === "tombstone" && it.value) throw new Error("A tombstone has no value. Clear the value, or choose another format.");
    const delayMs = it.delay.trim() && String((await understand("duration", it.delay)).value);
    const extra = [["alluvium-delay", delayMs], ["alluvium-priority", it.priority]].filter(([, text]) => text);
    const messageName = schemas.isProtobuf() ? it.message.trim() : "";
    /**
     * An unchanged copy gets the stored bytes, because encoding its JSON again may give others.
     * @param {Part} part @param {string} chosen @param {Bytes} bytes @returns {{ bytes: Bytes, schema?: string }}
     */
    const encoded = (part, chosen, bytes) => {
      if (bytes === null || !/^\d+$/.test(chosen)) return { bytes };
      const isCopy = stored && Number(chosen) === original?.[`${part}_schema_id`] && bytes === original[part] && (part === "key" || !messageName);
      return isCopy ? { bytes: stored[part] } : { bytes, schema: chosen };
    };
    const newKey = encoded("key", it.keyFormat, it.key ? readKey() : key === "" ? "" : null);
    const newValue = encoded("value", it.format, it.format === "tombstone" ? null : it.format === "base64" ? { base64: it.value.replace(/\s/g, "") } : toText(readValue()));
    if (newValue.schema && schemas.isProtobuf() && !messageName && original?.value_schema_id !== undefined && !isFirstMessage(stored?.value ?? null)) {
      throw new Error("Name the Protobuf message. The original may not be of the first one in its schema.");
    }
    // A header with the original's schema ID would contradict the ID in the new bytes.
    const replaced = [...extra.map(([name]) => name), newKey.schema && "__key_schema_id", newValue.schema && "__value_schema_id"];
    const kept = [...headers.values()].map((header) => header()).filter(([name]) => !replaced.some((other) => other === name));
    const record = {
      key: newKey.bytes,
      value: newValue.bytes,
      headers: [...kept, ...extra],
      ...(it.partition && { partition: Number(it.partition) }),
    };
    const query = search({ create: "false", key_schema: newKey.schema, schema: newValue.schema, message: newValue.schema && messageName });
    /** @type {Api["Produced"]} */
    const { offsets: [{ partition, offset }] } = await send("POST", `${path`topics/${topic}/records`}${query}`, { records: [record] });
    dispatchEvent(new Event("produced"));
    return `Produced to partition ${partition} at offset ${offset}.`;
  });
  dialog.addEventListener("input", showMessage);
}
