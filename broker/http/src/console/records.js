// A topic's Records tab: browse, search, follow live, export and produce.

import { read } from "./api.js";
import { preview } from "./bytes.js";
import { checkbox, options, valuesOf } from "./dialog.js";
import { badge, button, empty, h, notice, path, search, span } from "./dom.js";
import { exportRecords } from "./export.js";
import { count, dateTime, NONE, POSITION_HELP, size } from "./format.js";
import { understand } from "./grammar.js";
import { live, messageOf } from "./live.js";
import { NONE_UNDECIDED, PAGE_RECORDS, pager, unavailableNotice, undecidedNotice, withUndecided } from "./pager.js";
import { produce } from "./produce.js";
import { decodingBadge, findRecord, showRecord, transactionBadge } from "./record.js";
import { go, remember } from "./route.js";
import { table } from "./table.js";

/** @import { Request } from "./pager.js" */
/** @import { Column } from "./table.js" */
/** @import { LogRecord, Page, SearchPage, View } from "./types.js" */

const MODES = { "": "Anywhere", field: "JSON field", key: "Key", header: "Header", undecodable: "Not decodable" };
/** @type {Record<string, string>} */
const EXAMPLES = { "": "Any text, or customer.id = 7", field: "customer.id = 7", key: "The whole key", header: "name, or name=value", undecodable: "Any text, or nothing" };
const CASES = { "": "Ignore case in text", match: "Match case", ignore: "Ignore case" };
const LIVE_RECORDS = 2 * PAGE_RECORDS;

/** @param {LogRecord} record */
export const recordKey = ({ partition, offset }) => `${partition}:${offset}`;

/** A comparison with spaces around its operator is hardly meant as text, but `user=ann` may be text or a header. @param {string} filter */
function conditionOf(filter) {
  if (/^[\p{L}\d_$.[\]-]+ [=!<>]*[=<>] \S/u.test(filter)) return "field";
  return /.[=<>]./.test(filter) ? "text_or_field" : "text";
}

/** @param {Record<string, string>} query @returns {Request} */
function requestOf({ filter, in: mode, case: letterCase, invert, partition, offset, until, uncommitted }) {
  const undecodable = mode === "undecodable";
  const condition = mode && !undecodable && Object.hasOwn(MODES, mode) ? mode : conditionOf(filter ?? "");
  return {
    ...(filter && { [condition]: filter, match_case: Boolean(letterCase) && letterCase !== "ignore" }),
    ...(filter && letterCase === "ignore" ? { ignore_case: true } : {}),
    ...(undecodable && { undecodable }),
    ...(invert && (filter || undecodable) ? { invert: true } : {}),
    partition: partition ? Number(partition) : null,
    ...(offset && { from: offset, forward: true }),
    ...(until && { until_ms: Date.parse(until) }),
    ...(uncommitted && { isolation: "read_uncommitted" }),
  };
}

/** @param {Page} page @param {string} key @param {Promise<LogRecord> | LogRecord} record */
function open(page, key, record) {
  remember(page, { record: key });
  showRecord(record, page.name).addEventListener("close", () => remember(page, { record: "" }));
}

/** @param {Page} page @param {LogRecord[]} records */
function rows(page, records) {
  /** @param {LogRecord} record */
  const value = (record) => {
    const text = record.bytes === null ? span("absent", "too large to show") : record.value === null ? badge("plain", "Tombstone") : preview(record.value);
    const click = () => open(page, recordKey(record), record);
    return h("button", { type: "button", class: "cell", click }, span("hidden", `Open record ${recordKey(record)}: `), transactionBadge(record), decodingBadge(record), text);
  };
  /** @type {Column<LogRecord>[]} */
  const columns = [
    { title: "Time", cell: (it) => h("time", {}, dateTime(it.timestamp, true)) },
    { title: "Partition", style: "number", cell: (it) => String(it.partition) },
    { title: "Offset", style: "number", cell: (it) => String(it.offset) },
    { title: "Key", style: "key", cell: (it) => (it.bytes === null ? NONE : preview(it.key)) },
    { title: "Value", style: "wide clipped", cell: value },
    { title: "Size", style: "number minor", cell: (it) => size(it.bytes) },
  ];
  return table("Records", columns, records, { key: recordKey, style: (it) => (it.transaction === "aborted" ? "aborted" : "") });
}

/** Shows the newest matching records as they arrive. Each refresh reads only what is new. @param {Page} page @param {Request} request */
function tail(page, request) {
  /** @type {LogRecord[]} */
  let records = [];
  /** @type {Map<string, string>} The end offset that each partition was read to. */
  const ends = new Map();
  let [arrived, isPaused, isBehind, unavailable] = [0, false, false, /** @type {number[]} */ ([])];
  let undecided = NONE_UNDECIDED;
  /** @param {AbortSignal} signal */
  async function load(signal) {
    if (isPaused) return;
    // Like a consumer, the tail waits at an open transaction, and so gets the records behind it once it ends.
    const from = request.isolation === "read_uncommitted" ? null : "stable";
    const body = { ...request, decode: true, forward: false, from, until: [...ends.values()].join(",") || null, limit: LIVE_RECORDS };
    /** @type {SearchPage} */
    const found = await read(path`topics/${page.name}/search`, { method: "POST", body, signal });
    if (ends.size) [arrived, isBehind] = [arrived + found.scanned + found.remaining, found.remaining > 0];
    for (const pair of found.first.split(",").filter((it) => /\d$/.test(it))) ends.set(pair.split(":")[0], pair);
    // Older rows would hide the gap between themselves and the new ones.
    [records, unavailable] = [[...found.records, ...(isBehind ? [] : records)].slice(0, LIVE_RECORDS), found.unavailable];
    undecided = withUndecided(undecided, found.undecided);
  }
  const toggle = () => {
    isPaused = !isPaused;
    void view.refresh();
  };
  const view = live(page.signal, load, () => [
    unavailableNotice(unavailable),
    undecidedNotice(undecided),
    h("div", { class: "card", "data-key": "records" },
      h("header", { class: "pager" },
        span("inline", h("span", { role: "status" }, isPaused ? badge("plain", "Paused") : badge("good", "Live")), `${count(arrived)} new in the topic`,
          isBehind && span("faint", "· more arrive than fit here, so these are only the newest")),
        button(isPaused ? "Resume" : "Pause", toggle)),
      records.length ? rows(page, records) : empty("Waiting for records")),
  ]);
  return { element: view.element, shown: () => records, unavailable: () => unavailable, undecided: () => undecided };
}

/**
 * What an input means: nothing if it is empty, and null if it is invalid, which the input then shows.
 * @param {HTMLInputElement} input @param {(text: string) => Promise<string>} resolve
 */
async function resolved(input, resolve) {
  if (!input.value.trim()) return "";
  try {
    return await resolve(input.value);
  } catch (error) {
    input.setCustomValidity(messageOf(error));
    input.reportValidity();
    return null;
  }
}

/** @param {Page} page */
function searchForm({ name, query }) {
  /** @type {(more?: Record<string, string>) => void} */
  const apply = (more) => go(`${path`topics/${name}/records`}${search({ ...valuesOf(element), ...more })}`);
  /** The URL gets an instant for a time, so that it means the same in every zone. A position ends the live tail. @param {Event} event */
  const submit = async (event) => {
    event.preventDefault();
    const offset = await resolved(from, async (text) => (await understand("position", text)).value);
    const end = await resolved(until, async (text) => new Date((await understand("time", text)).value).toISOString());
    const isComparison = "field" in requestOf(valuesOf(element));
    const filter = isComparison ? await resolved(input, async (text) => (await understand("comparison", text)).value) : input.value;
    if (offset === null || end === null || filter === null) return;
    apply({ filter, offset, until: end, live: offset || end ? "" : (query.live ?? "") });
  };
  const clearError = (/** @type {{ target: HTMLInputElement }} */ { target }) => target.setCustomValidity("");
  const from = h("input", { name: "offset", id: "from", "aria-label": "From", value: query.offset, placeholder: "Offset or time", title: POSITION_HELP, input: clearError });
  const until = h("input", { name: "until", id: "until", "aria-label": "Until", value: query.until, placeholder: "Until time", title: "Only records with an earlier timestamp", input: clearError });
  const input = h("input", { type: "search", name: "filter", id: "search", class: "grow", "aria-label": "Search", value: query.filter, placeholder: EXAMPLES[query.in ?? ""], input: clearError });
  const change = (/** @type {{ target: HTMLSelectElement }} */ { target }) => (input.placeholder = EXAMPLES[target.value]);
  const element = h("form", { class: "toolbar", role: "search", autocomplete: "off", submit },
    input,
    h("select", { name: "in", "aria-label": "Search in", change }, options(MODES, query.in)),
    from,
    until,
    h("input", { name: "partition", id: "partition", class: "narrow", type: "number", min: 0, "aria-label": "Partition", value: query.partition, placeholder: "Partition" }),
    h("select", { name: "case", "aria-label": "Case", title: "Keys always match case" }, options(CASES, query.case)),
    checkbox("Invert", { name: "invert", value: "1", checked: Boolean(query.invert), title: "Show the records that do not match" }),
    checkbox("Uncommitted", { name: "uncommitted", value: "1", checked: Boolean(query.uncommitted), title: "Also show the records of open and aborted transactions" }),
    h("button", { id: "find" }, "Search"),
    button("Live tail", () => apply({ live: query.live ? "" : "1", offset: "", until: "" }), { id: "live", "aria-pressed": String(Boolean(query.live)) }));
  return element;
}

/** @param {Page} page @returns {View} */
export function recordsView(page) {
  const { name, query, signal } = page;
  const request = requestOf(query);
  const isSearch = Boolean(query.filter || query.until) || query.in === "undecodable";
  const none = isSearch
    ? empty("No matching records", query.offset || query.until || query.cursor ? "The search covered only the records in this range." : "Check the spelling, or search anywhere in the record.")
    : empty(query.offset || query.cursor ? "No records from this position on" : "No records yet", "Choose Produce, or run", h("code", {}, `alluvium produce ${name} hello`));
  const pages = query.live ? undefined : pager(page, { topic: name, request, isSearch, rows: (records) => rows(page, records), none });
  const view = pages ?? tail(page, request);
  addEventListener("produced", () => pages?.load(), { signal });
  const [, partition, offset] = /^(\d+):(\d+)$/.exec(query.record ?? "") ?? [];
  if (offset) queueMicrotask(() => open(page, query.record, findRecord(name, Number(partition), Number(offset))));
  const asField = "field" in request && !query.in && notice("plain", "Searching by JSON field.");
  return {
    content: [searchForm(page), asField, view.element],
    actions: [button("Export", () => exportRecords(name, request, { records: view.shown(), unavailable: view.unavailable(), undecided: view.undecided() })), button("Produce", () => produce(name), { class: "primary" })],
  };
}
