// The list of queues of every kind, with their records by state.

import { latest, sparkline } from "./chart.js";
import { badge, button, empty, h, link, path, span } from "./dom.js";
import { count, duration, NONE, rate } from "./format.js";
import { groupLink, incomplete, lagOf, loadGroups, topicLinks } from "./groups.js";
import { pauseBadge } from "./pause.js";
import { createQueue } from "./queue-actions.js";
import { hasConsumers, kindOf, readQueue } from "./queue.js";
import { listing } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Counts, GroupRow, History, Page, Queue, View } from "./types.js" */

const CONCURRENT_READS = 3;
/** Counting is work for the leaders, so a longer list is refreshed less often. */
const MS_PER_QUEUE = 300;

/** @type {Map<string, { queue?: Queue, counts?: Counts | null, at: number, isLoading: boolean }>} */
const known = new Map();

/** @param {string} name */
async function describe(name) {
  const queue = await readQueue(name);
  return { queue, counts: queue.counts };
}

/** Reads the counts that are due, without holding up the table. @param {GroupRow[]} queues @param {() => void} redraw */
function refreshCounts(queues, redraw) {
  const maxAge = Math.max(1500, MS_PER_QUEUE * queues.length);
  for (const [name, it] of known) if (!it.isLoading && performance.now() - it.at > 2 * maxAge + 5000) known.delete(name);
  for (const { name } of queues) {
    const entry = known.get(name) ?? { at: -Infinity, isLoading: false };
    if (entry.isLoading || performance.now() - entry.at < maxAge) continue;
    if ([...known.values()].filter((it) => it.isLoading).length >= CONCURRENT_READS) return;
    known.set(name, { ...entry, isLoading: true });
    void describe(name).catch(() => ({})).then((described) => {
      known.set(name, { ...described, at: performance.now(), isLoading: false });
      redraw();
    });
  }
}

/**
 * The total of a queue's dead letters, which stands out while some wait for a redrive.
 * @param {string} name @param {number | undefined} dead @param {Queue | null} [queue]
 */
export function deadLetters(name, dead, queue) {
  if (!dead) return count(dead);
  return link(path`queues/${name}/dead-letters`, queue?.dead_letters.pending ? badge("bad", count(dead)) : count(dead));
}

/** @param {History} history @param {GroupRow[]} queues @param {() => void} redraw @returns {Record<string, Column<GroupRow>>} */
export function queueColumns(history, queues, redraw) {
  refreshCounts(queues, redraw);
  const counts = (/** @type {GroupRow} */ { name }) => known.get(name)?.counts;
  const kind = (/** @type {GroupRow} */ { name }, queue = known.get(name)?.queue) => (queue ? kindOf(queue) : NONE);
  const isUnattended = (/** @type {GroupRow} */ { name, lag }, queue = known.get(name)?.queue) => Boolean(lag && queue && !hasConsumers(queue));
  const series = (/** @type {GroupRow} */ { name }) => history.groups.find((it) => it.name === name);
  return {
    name: { title: "Queue", style: "name", sort: "name", cell: (queue) => [groupLink(queue), pauseBadge(queue)] },
    kind: { title: "Kind", cell: kind },
    topics: { title: "Topics", cell: topicLinks },
    trend: { title: "Trend", style: "minor", cell: (it) => sparkline(history, series(it)?.lag) },
    backlog: { title: "Backlog", style: "number", sort: "lag", cell: (it) => span("inline", isUnattended(it) && badge("warn", "No workers"), lagOf(it)) },
    ready: { title: "Ready", style: "number", cell: (it) => count(counts(it)?.ready) },
    inFlight: { title: "In flight", style: "number", cell: (it) => count(counts(it)?.in_flight) },
    delayed: { title: "Delayed", style: "number", cell: (it) => count(counts(it)?.delayed) },
    dead: { title: "Dead-lettered", style: "number", cell: (it) => deadLetters(it.name, counts(it)?.dead_lettered, known.get(it.name)?.queue) },
    oldest: { title: "Oldest", style: "number", cell: (it) => duration(counts(it)?.oldest_age_ms) },
    done: { title: "Finished", style: "number", cell: (it) => rate(latest(series(it)?.consumed)) },
  };
}

/** @param {Page} page @returns {View} */
export function queuesPage(page) {
  const redraw = () => void (page.signal.aborted || list.redraw());
  const list = listing(page, {
    name: "Queues",
    sort: "-lag",
    load: (selection, signal) => loadGroups({ ...selection, queues: true }, signal),
    columns: ({ history, groups }) => Object.values(queueColumns(history, groups, redraw)),
    key: (it) => it.name,
    above: incomplete,
    empty: () => empty("No queues yet", "Choose Create queue, or consume any topic as a queue:", h("code", {}, "alluvium consume TOPIC --share-group NAME")),
  });
  return { content: list.content, actions: button("Create queue", createQueue, { class: "primary" }) };
}
