// The first page: is the cluster healthy, and what is happening?

import { cluster, read } from "./api.js";
import { brokersCard } from "./brokers.js";
import { chart, headline, latest, trafficCharts, windowChoice, windowOf } from "./chart.js";
import { button, card, empty, h, link, notice } from "./dom.js";
import { eventsTable, marksOf, readEvents } from "./events.js";
import { count, duration, label, short } from "./format.js";
import { groupColumns, groupLink, incomplete, lagOf } from "./groups.js";
import { live } from "./live.js";
import { watchFailingMirrors } from "./mirrors.js";
import { readPaused } from "./pause.js";
import { queueColumns } from "./queues.js";
import { table } from "./table.js";
import { newTopic, topicColumns } from "./topics.js";

/** @import { Mark } from "./chart.js" */
/** @import { GroupRow, Groups, History, Page, Topics, View } from "./types.js" */

const ROWS = 5;
/** @param {{ name: string }} item */
const key = ({ name }) => name;

/** @param {History} history @param {Mark[]} marks */
function latencyChart(history, marks) {
  const { produce_p99_ms: p99, produce_p50_ms: p50 } = history;
  return chart({
    title: "Produce latency",
    headline: headline([duration(latest(p99)), "p99"], [duration(latest(p50)), "p50"]),
    history,
    lines: [{ name: "p99", values: p99 }, { name: "p50", values: p50 }],
    format: duration,
    marks,
    none: p99.length ? "No Kafka produce requests" : "Needs DESCRIBE on the cluster",
  });
}

/** @param {History} history @param {Groups} groups @param {Mark[]} marks */
function lagChart(history, { groups, complete }, marks) {
  // The order decides the colours, which should not swap whenever one group overtakes another.
  const names = groups.slice(0, 3).map(key).sort();
  const slowest = names.flatMap((name) => history.groups.filter((it) => it.name === name));
  return chart({
    title: "Consumer lag",
    headline: groups[0]?.lag || groups[0]?.partial ? headline([lagOf(groups[0]), `in ${label(groups[0].name)}${groups[0].pauses?.length ? " (paused)" : ""}`]) : headline([count(groups[0]?.lag), "records"]),
    history,
    lines: slowest.map((it) => ({ name: label(it.name), values: it.lag })),
    format: count,
    axis: short,
    marks,
    none: groups.length || !complete ? undefined : "No consumer groups",
  });
}

/** Names pauses whatever their lag, so that none is forgotten. @param {GroupRow[]} paused */
function pausedNotice(paused) {
  const links = paused.slice(0, ROWS).map((group, at) => [at > 0 && ", ", groupLink(group)]);
  return paused.length > 0 && notice("warn", h("strong", {}, "Paused, wholly or in part: "), links, paused.length > ROWS && ` and ${count(paused.length - ROWS)} more`);
}

/** @param {Page} page @returns {View} */
export function overviewPage(page) {
  /** @param {AbortSignal} signal */
  const load = (signal) =>
    Promise.all([
      cluster(),
      /** @type {Promise<History>} */ (read(`history?window=${windowOf(page)}`, { signal })),
      /** @type {Promise<Topics>} */ (read(`stats/topics?sort=records_in&descending=true&limit=${ROWS + 2}`, { signal })),
      /** @type {Promise<Groups>} */ (read(`stats/groups?sort=lag&descending=true&queues=false&limit=${ROWS}`, { signal })),
      /** @type {Promise<Groups>} */ (read("stats/groups?sort=lag&descending=true&queues=true&limit=3", { signal })),
      readEvents(signal, { limit: 50 }),
      readPaused(signal),
    ]);
  const failingMirrors = watchFailingMirrors(page.signal, () => void view.redraw());
  const view = live(page.signal, load, ([cluster, history, { topics }, groups, { groups: queues }, events, paused]) => {
    const marks = marksOf(events.filter((it) => it.kind !== "rebalance"));
    const [topic, group, queue] = [topicColumns(history), groupColumns(history), queueColumns(history, queues, () => view.redraw())];
    const noTopics = empty("No topics yet", "Create one, or produce to a new name:", h("code", {}, "alluvium produce greetings hello"));
    const noGroups = empty("No consumer groups yet", h("code", {}, "alluvium consume TOPIC --group NAME"));
    return [
      failingMirrors(),
      pausedNotice(paused),
      h("div", { class: "charts" }, trafficCharts(history, history.total, marks), latencyChart(history, marks), lagChart(history, groups, marks)),
      brokersCard(cluster),
      h("div", { class: "halves" },
        card("Busiest topics", link("topics", "All topics"),
          topics.length ? table("Busiest topics", [topic.name, topic.trend, topic.into, topic.bytes, topic.partitions], topics, { key }) : noTopics),
        card("Consumers", link("groups", "All groups"),
          groups.groups.length ? table("Slowest groups", [group.name, group.state, group.trend, group.lag, group.behind], groups.groups, { key }) : !queues.length && groups.complete && noGroups,
          incomplete(groups),
          queues.length > 0 && table("Queues", [queue.name, queue.ready, queue.inFlight, queue.delayed, queue.dead], queues, { key }))),
      card("Recent events", link("events", "All events"), events.length ? eventsTable("Recent events", events.slice(0, ROWS)) : empty("No events")),
    ];
  });
  return { content: view.element, actions: [windowChoice(page), button("New topic", newTopic, { class: "primary" })] };
}
