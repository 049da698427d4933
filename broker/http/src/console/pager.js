// Loads a page of records in as many requests as the search takes, and shows its progress.

import { ApiError, read } from "./api.js";
import { button, h, meter, notice, path, replace, search, span, update } from "./dom.js";
import { and, count, plural, printable } from "./format.js";
import { failure } from "./live.js";

/** @import { Child, LogRecord, Page, SearchPage } from "./types.js" */
/** @typedef {Record<string, string | number | boolean | null | undefined>} Request The body of a search request. */

/** @typedef {string | ((signal: AbortSignal) => Promise<string[]>)} Source One topic, or a function that lists several. */
/** @typedef {number | string} PartitionName A partition's number, or `TOPIC-NUMBER` in a search of several topics. */
/**
 * The records that the conditions could not be applied to, or that an open transaction holds back.
 * @typedef {{ count: number, records: { partition: PartitionName, offset: number, reason: string }[] }} Undecided
 */
/** @typedef {Omit<SearchPage, "unavailable" | "undecided"> & { unavailable: PartitionName[], undecided: Undecided }} Found */

export const PAGE_RECORDS = 50;
const NAMED_RECORDS = 3;
/** @type {Undecided} */
export const NONE_UNDECIDED = { count: 0, records: [] };

/** @param {Undecided} earlier @param {Undecided} later @returns {Undecided} */
export const withUndecided = (earlier, later) => ({ count: earlier.count + later.count, records: [...earlier.records, ...later.records].slice(0, NAMED_RECORDS) });

/** @param {string} topic @param {Request} body @param {AbortSignal} signal @returns {Promise<Found>} */
export const searchTopic = (topic, body, signal) => read(path`topics/${topic}/search`, { method: "POST", body, signal });

/** Searches one of several topics, and names it in errors and partitions. @type {typeof searchTopic} */
export async function searchNamed(topic, body, signal) {
  const page = await searchTopic(topic, body, signal).catch((error) => {
    if (!(error instanceof ApiError) || error.message.includes(`'${topic}'`)) throw error;
    throw new ApiError(`topic '${topic}': ${error.message}`, error.status, error.code);
  });
  const records = page.undecided.records.map((it) => ({ ...it, partition: `${topic}-${it.partition}` }));
  return { ...page, unavailable: page.unavailable.map((it) => `${topic}-${it}`), undecided: { ...page.undecided, records } };
}

/**
 * Merges pages by timestamp, and returns the index of the page that each record comes from. It ends where a topic's
 * next record is not known yet.
 * @param {Found[]} pages @param {number} limit @param {boolean} forward
 */
function mergeOrder(pages, limit, forward) {
  const queues = pages.map((page, at) => ({ at, times: page.records.map((it) => it.timestamp), hasMore: page.remaining > 0 }));
  /** @type {number[]} */
  const order = [];
  while (order.length < limit && !queues.some((it) => it.hasMore && !it.times.length)) {
    const next = queues.filter((it) => it.times.length).sort((a, b) => a.times[0] - b.times[0]).at(forward ? 0 : -1);
    if (!next) break;
    next.times.shift();
    order.push(next.at);
  }
  return order;
}

/**
 * Searches several topics as one. Its cursors are JSON objects that hold a cursor for each topic.
 * @param {string[]} topics @param {Request & { limit: number }} body @param {AbortSignal} signal @returns {Promise<Found>}
 */
async function searchTopics(topics, body, signal) {
  const cursors = String(body.from).startsWith("{") ? JSON.parse(String(body.from)) : null;
  if (cursors && !topics.every((it) => Object.hasOwn(cursors, it))) throw new Error("More topics match now. Search again.");
  /** @type {Found[]} */
  const pages = [];
  for (const topic of topics) pages.push(await searchNamed(topic, { ...body, from: cursors ? cursors[topic] : body.from }, signal));

  // A topic's cursor must not pass the records that are left for the next page.
  const order = mergeOrder(pages, body.limit, Boolean(body.forward));
  for (const [at, page] of pages.entries()) {
    const limit = order.filter((it) => it === at).length;
    if (limit === page.records.length) continue;
    pages[at] = limit
      ? await searchNamed(topics[at], { ...body, from: page.first, limit }, signal)
      : { ...page, records: [], next: page.first, scanned: 0, remaining: page.scanned + page.remaining, undecided: NONE_UNDECIDED };
  }

  const cursor = (/** @type {"first" | "next"} */ name) => JSON.stringify(Object.fromEntries(topics.map((topic, at) => [topic, pages[at][name]])));
  const total = (/** @type {"preceding" | "scanned" | "remaining"} */ name) => pages.reduce((sum, page) => sum + page[name], 0);
  return {
    records: order.flatMap((at) => pages[at].records.splice(0, 1)),
    first: cursor("first"),
    next: cursor("next"),
    preceding: total("preceding"),
    scanned: total("scanned"),
    remaining: total("remaining"),
    unavailable: pages.flatMap((it) => it.unavailable),
    undecided: pages.map((it) => it.undecided).reduce(withUndecided, NONE_UNDECIDED),
  };
}

/**
 * Searches until `limit` records are found or none is left, and yields the result so far after each request.
 * @param {Source} source @param {Request} request @param {number} limit @param {AbortSignal} signal
 * @returns {AsyncGenerator<Found>}
 */
export async function* scan(source, request, limit, signal) {
  const topics = typeof source === "string" ? source : await source(signal);
  /** @type {Found | undefined} */
  let all;
  do {
    const body = { ...request, decode: true, from: all?.next ?? request.from, limit: Math.min(500, limit - (all?.records.length ?? 0)) };
    /** @type {Found} */
    const page = await (typeof topics === "string" ? searchTopic(topics, body, signal) : searchTopics(topics, body, signal));
    all = all
      ? { ...all, records: [...all.records, ...page.records], next: page.next, scanned: all.scanned + page.scanned, remaining: page.remaining, undecided: withUndecided(all.undecided, page.undecided), unavailable: [...new Set([...all.unavailable, ...page.unavailable])] }
      : page;
    yield all;
  } while (all.remaining > 0 && all.records.length < limit);
}

/** @param {PartitionName[]} partitions */
export const unavailableNotice = (partitions) =>
  partitions.length > 0 && notice("bad",
    h("strong", {}, partitions.length > 5 ? `${count(partitions.length)} partitions are unavailable.` : `${partitions.length > 1 ? "Partitions" : "Partition"} ${and(partitions)} could not be read.`),
    " Records from there are missing below. Start from the first page to try again.");

/** @param {Undecided} undecided */
export const undecidedNotice = (undecided) =>
  undecided.count > 0 && notice("warn",
    h("strong", {}, `Incomplete: the result leaves out ${plural(undecided.count, "record")} that may match.`),
    undecided.records.slice(0, NAMED_RECORDS).map(({ partition, offset, reason }) => ` Partition ${partition}, offset ${offset}: ${printable(reason)}.`));

/**
 * One page of a search, with links to the pages before and after it. The URL's `cursor` is where the page begins, and
 * `back` means that it ends there instead.
 * @param {Page} page
 * @param {object} pager
 * @param {Source} pager.topic
 * @param {Request} pager.request
 * @param {boolean} pager.isSearch Whether the request has conditions.
 * @param {(records: LogRecord[]) => Child} pager.rows
 * @param {Child} pager.none
 */
export function pager(page, { topic, request, isSearch, rows, none }) {
  const element = h("div", { class: "stack" });
  const { cursor, back, record: _, ...query } = page.query;
  const [earlier, later] = request.forward ? ["Older", "Newer"] : ["Newer", "Older"];
  /** @type {Found | undefined} */
  let result;
  let [run, isRunning] = [new AbortController(), false];
  const shown = () => (back ? result?.records.toReversed() : result?.records) ?? [];

  function draw() {
    const [records, { scanned = 0, remaining = 0, preceding = 0, unavailable = [], undecided = NONE_UNDECIDED } = {}] = [shown(), result];
    /** @param {string} text @param {number} left @param {Record<string, string | undefined>} changes */
    const step = (text, left, changes) =>
      left > 0 ? h("a", { class: "button", href: `${location.hash.split("?")[0]}${search({ ...query, ...changes })}` }, text) : button(text, () => {}, { disabled: true });
    const isCancelled = !isRunning && (!result || (remaining > 0 && records.length < PAGE_RECORDS));
    const progress = isSearch && result ? `${plural(records.length, "result")} in ${count(scanned)} of ${plural(scanned + remaining, "record")}` : plural(records.length, "record");
    const bar = h("header", { class: "pager" },
      h("span", { class: "inline", role: "status" },
        isRunning && result && meter(scanned / (scanned + remaining)),
        isRunning ? (result ? `Searching: ${progress}` : "Loading…") : `${isCancelled ? "Cancelled: " : ""}${progress}`),
      isRunning ? button("Cancel", () => run.abort()) : span("buttons",
        step(earlier, back ? remaining : preceding, { cursor: back ? result?.next : result?.first, back: "1" }),
        step(later, back ? preceding : remaining, { cursor: back ? result?.first : result?.next })));
    const body = records.length ? rows(records) : !isRunning && !isCancelled && !unavailable.length && !undecided.count && none;
    update(element, [unavailableNotice(unavailable), undecidedNotice(undecided), h("div", { class: "card", "data-key": "records", "aria-busy": String(isRunning) }, bar, body)]);
  }

  async function load() {
    run.abort();
    const own = (run = new AbortController());
    [result, isRunning] = [undefined, true];
    draw();
    try {
      const directed = { ...request, from: cursor ?? request.from, forward: Boolean(request.forward) !== Boolean(back) };
      for await (result of scan(topic, directed, PAGE_RECORDS, AbortSignal.any([page.signal, own.signal]))) draw();
    } catch (error) {
      if (!own.signal.aborted) return replace(element, failure(error));
    }
    if (own !== run) return;
    isRunning = false;
    draw();
  }

  void load();
  return { element, load, draw, shown, unavailable: () => result?.unavailable ?? [], undecided: () => result?.undecided ?? NONE_UNDECIDED };
}
