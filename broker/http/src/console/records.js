// A topic's Records tab: browse, search, follow live, export and produce.

import { read } from "./api.js";
import { preview } from "./bytes.js";
import { checkbox, options, valuesOf } from "./dialog.js";
import { badge, button, empty, h, notice, path, search, span } from "./dom.js";
import { exportRecords } from "./export.js";
import { count, dateTime, NONE, POSITION_HELP, size } from "./format.js";
import { understand } from "./grammar.js";
import { live, messageOf } from "./live.js";
import { NONE_UNDECIDED, PAGE_RECORDS, pager, searchNamed, searchTopic, unavailableNotice, undecidedNotice, withUndecided } from "./pager.js";
import { produce } from "./produce.js";
import { decodingBadge, findRecord, showRecord, transactionBadge } from "./record.js";
import { go, remember } from "./route.js";
import { table } from "./table.js";

/** @import { Found, PartitionName, Request, Source } from "./pager.js" */
/** @import { Column } from "./table.js" */
/** @import { Api, LogRecord, Page, View } from "./types.js" */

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

/** @param {Page} page */
const namesOtherTopics = ({ name, query }) => Boolean(query.topics) && query.topics !== name;

/** The topics to search. The broker matches names and patterns, and fails if one matches nothing. @param {Page} page @returns {Source} */
function sourceOf(page) {
  if (!namesOtherTopics(page)) return page.name;
  return async (signal) => {
    /** @type {Api["Topics"]} */
    const { topics } = await read(path`topics?topics=${page.query.topics}`, { signal });
    // Only some of the topics need to have the chosen partition. If none has it, the search fails.
    const withPartition = topics.filter((it) => it.partitions > Number(page.query.partition || 0));
    return (withPartition.length ? withPartition : topics).map((it) => it.name).sort();
  };
}

/** @param {Page} page @param {string} key @param {string} topic @param {Promise<LogRecord> | LogRecord} record */
function open(page, key, topic, record) {
  remember(page, { record: key });
  showRecord(record, topic).addEventListener("close", () => remember(page, { record: "" }));
}

/** @param {Page} page @param {LogRecord[]} records */
function rows(page, records) {
  /** @param {LogRecord} record */
  const key = (record) => (record.topic === page.name ? recordKey(record) : `${record.topic}:${recordKey(record)}`);
  /** @param {LogRecord} record */
  const value = (record) => {
    const text = record.bytes === null ? span("absent", "too large to show") : record.value === null ? badge("plain", "Tombstone") : preview(record.value);
    const click = () => open(page, key(record), record.topic, record);
    return h("button", { type: "button", class: "cell", click }, span("hidden", `Open record ${key(record)}: `), transactionBadge(record), decodingBadge(record), text);
  };
  /** @type {(Column<LogRecord> | false)[]} */
  const columns = [
    { title: "Time", cell: (it) => h("time", {}, dateTime(it.timestamp, true)) },
    namesOtherTopics(page) && { title: "Topic", style: "name", cell: (it) => it.topic },
    { title: "Partition", style: "number", cell: (it) => String(it.partition) },
    { title: "Offset", style: "number", cell: (it) => String(it.offset) },
    { title: "Key", style: "key", cell: (it) => (it.bytes === null ? NONE : preview(it.key)) },
    { title: "Value", style: "wide clipped", cell: value },
    { title: "Size", style: "number minor", cell: (it) => size(it.bytes) },
  ];
  return table("Records", columns, records, { key, style: (it) => (it.transaction === "aborted" ? "aborted" : "") });
}

/** Shows the newest matching records as they arrive. Each refresh reads only what is new. @param {Page} page @param {Source} source @param {Request} request */
function tail(page, source, request) {
  /** @type {LogRecord[]} */
  let records = [];
  /** @type {Map<string, Map<string, string>>} The end offset that each partition of each topic was read to. */
  const ends = new Map();
  let [arrived, isPaused, isBehind, unavailable] = [0, false, false, /** @type {PartitionName[]} */ ([])];
  let undecided = NONE_UNDECIDED;
  /** @param {AbortSignal} signal */
  async function load(signal) {
    if (isPaused) return;
    // Like a consumer, the tail waits at an open transaction, and so gets the records behind it once it ends.
    const from = request.isolation === "read_uncommitted" ? null : "stable";
    const [topics, searchOne] = typeof source === "string" ? [[source], searchTopic] : [await source(signal), searchNamed];
    /** @type {Found[]} */
    const pages = [];
    for (const topic of topics) {
      const until = [...(ends.get(topic)?.values() ?? [])].join(",") || null;
      pages.push(await searchOne(topic, { ...request, decode: true, forward: false, from, until, limit: LIVE_RECORDS }, signal));
    }

    isBehind = false;
    for (const [at, found] of pages.entries()) {
      const known = ends.get(topics[at]) ?? new Map();
      if (known.size) [arrived, isBehind] = [arrived + found.scanned + found.remaining, isBehind || found.remaining > 0];
      for (const pair of found.first.split(",").filter((it) => /\d$/.test(it))) known.set(pair.split(":")[0], pair);
      ends.set(topics[at], known);
      undecided = withUndecided(undecided, found.undecided);
    }
    const added = pages.flatMap((it) => it.records);
    if (pages.length > 1) added.sort((a, b) => b.timestamp - a.timestamp);
    // Older rows would hide the gap between themselves and the new ones.
    [records, unavailable] = [[...added, ...(isBehind ? [] : records)].slice(0, LIVE_RECORDS), pages.flatMap((it) => it.unavailable)];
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
        span("inline", h("span", { role: "status" }, isPaused ? badge("plain", "Paused") : badge("good", "Live")), `${count(arrived)} new in the ${namesOtherTopics(page) ? "topics" : "topic"}`,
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
  const apply = (more) => go(`${path`topics/${name}/records`}${search({ ...valuesOf(element), topics: topics.value.trim() === name ? "" : topics.value.trim(), ...more })}`);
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
  const topics = h("input", { name: "topics", id: "topics", "aria-label": "Topics", value: query.topics || name, placeholder: "Topics", title: "Topics, or patterns such as orders.*, separated by commas" });
  const from = h("input", { name: "offset", id: "from", "aria-label": "From", value: query.offset, placeholder: "Offset or time", title: POSITION_HELP, input: clearError });
  const until = h("input", { name: "until", id: "until", "aria-label": "Until", value: query.until, placeholder: "Until time", title: "Only records with an earlier timestamp", input: clearError });
  const input = h("input", { type: "search", name: "filter", id: "search", class: "grow", "aria-label": "Search", value: query.filter, placeholder: EXAMPLES[query.in ?? ""], input: clearError });
  const change = (/** @type {{ target: HTMLSelectElement }} */ { target }) => (input.placeholder = EXAMPLES[target.value]);
  const element = h("form", { class: "toolbar", role: "search", autocomplete: "off", submit },
    input,
    h("select", { name: "in", "aria-label": "Search in", change }, options(MODES, query.in)),
    topics,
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
  const [source, request] = [sourceOf(page), requestOf(query)];
  const isSearch = Boolean(query.filter || query.until) || query.in === "undecodable";
  const none = isSearch
    ? empty("No matching records", query.offset || query.until || query.cursor ? "The search covered only the records in this range." : "Check the spelling, or search anywhere in the record.")
    : empty(query.offset || query.cursor ? "No records from this position on" : "No records yet", "Choose Produce, or run", h("code", {}, `alluvium produce ${name} hello`));
  const pages = query.live ? undefined : pager(page, { topic: source, request, isSearch, rows: (records) => rows(page, records), none });
  const view = pages ?? tail(page, source, request);
  addEventListener("produced", () => pages?.load(), { signal });
  const [, topic = name, partition, offset] = /^(?:([^:]+):)?(\d+):(\d+)$/.exec(query.record ?? "") ?? [];
  if (offset) queueMicrotask(() => open(page, query.record, topic, findRecord(topic, Number(partition), Number(offset))));
  const asField = "field" in request && !query.in && notice("plain", "Searching by JSON field.");
  return {
    content: [searchForm(page), asField, view.element],
    actions: [button("Export", () => exportRecords(query.topics || name, source, request, { records: view.shown(), unavailable: view.unavailable(), undecided: view.undecided() })), button("Produce", () => produce(name), { class: "primary" })],
  };
}
