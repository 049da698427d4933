// The page of a consumer group or a queue.

import { read, send } from "./api.js";
import { chart, headline, latest, windowChoice, windowOf } from "./chart.js";
import { deadLettersView } from "./dead-letters.js";
import { diagnosis } from "./diagnosis.js";
import { badge, button, card, empty, figures, h, link, meter, path, span } from "./dom.js";
import { eventsTable, marksOf, readEvents } from "./events.js";
import { amount, count, duration, groupLabel, label, NONE, short, sum } from "./format.js";
import { routesCard } from "./forwarding.js";
import { stateBadge } from "./groups.js";
import { live } from "./live.js";
import { confirmLoss } from "./losses.js";
import { pauseBadge, pauseGroup, pauseNotice, pauseWarnings, readGroupOrQueue, readPause, resumeGroup, topicsOf } from "./pause.js";
import { deleteQueue, purgeQueue } from "./queue-actions.js";
import { consumersCard, declarationsView, dropsCard, hasConsumers, kindOf, readQueue, warnings } from "./queue.js";
import { deadLetters } from "./queues.js";
import { go, remember, tabs } from "./route.js";
import { seek } from "./seek.js";
import { settingsList } from "./settings.js";
import { PAGE_ROWS, table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { ClusterEvent, Group, GroupLag, History, Page, PauseStatus, Queue, View } from "./types.js" */

/** A queue's backlog. @param {Group} group */
const backlogOf = ({ partitions }) => (partitions.some((it) => it.lag === null) ? null : sum(partitions, (it) => it.lag));

/** @param {GroupLag["total"]} total */
function lagText({ lag, known_lag: known, upper_bound: isUpperBound }) {
  if (lag === null) return known && !isUpperBound ? `≥ ${count(known)}` : "unknown";
  return `${isUpperBound ? "≤ " : ""}${count(lag)}`;
}

/** @param {{ lost?: number | null, lost_upper_bound?: boolean }} figures */
const lostText = ({ lost, lost_upper_bound: isUpperBound }) => (isUpperBound ? `≤ ${count(lost)}` : count(lost));

/** @typedef {Omit<Group["partitions"][0], "offset"> & { offset: number | null } & Partial<GroupLag["partitions"][0]>} Row */

/** @typedef {{ group: Group, lag: GroupLag | null, queue: Queue | null, pause: PauseStatus | null }} Described */

/** The group as it behaves, which is as if it had no pause if its members cannot follow one. @param {Described} described @returns {Group} */
const effective = ({ group, pause }) =>
  (pause?.without_effect ? { ...group, pauses: [], partitions: group.partitions.map((partition) => ({ ...partition, paused: false })) } : group);

/** @param {Page} page @param {AbortSignal} signal @returns {Promise<Described>} */
async function describe({ name, section }, signal) {
  /** @type {Group} */
  const group = await (section === "queues" ? readGroupOrQueue(name, signal) : read(path`groups/${name}`, { signal }));
  const [lag, queue, pause] = await Promise.all([
    group.kind === "share" ? null : read(path`groups/${name}/lag`, { signal }),
    group.kind === "share" ? readQueue(name, signal) : null,
    group.pauses?.length ? readPause(name, signal) : null,
  ]);
  return { group, lag, queue, pause };
}

/** @param {string} name @param {Group} group @param {GroupLag | null} lag @param {Queue | null} queue @param {History} history */
function summary(name, group, lag, queue, history) {
  const { kind, members } = group;
  const { state, counts } = queue ?? group;
  const activity = queue && !hasConsumers(queue)
    ? badge(backlogOf(group) ? "warn" : "plain", "No consumers")
    : stateBadge({ name, state: queue?.consumers.length ? "Stable" : state, members: 0, lag: lag ? lag.total.known_lag : backlogOf(group) }, history);
  const status = pauseBadge({ pauses: group.pauses, topics: topicsOf(group) }) || activity;
  if (lag) {
    const { behind_ms: behind, lost } = lag.total;
    const age = behind == null ? NONE : behind < 1000 ? "< 1 s" : `≥ ${duration(Math.floor(behind / 1000) * 1000)}`;
    return figures({ State: status, Members: count(members.length), Lag: lagText(lag.total), ...(lost > 0 && { Lost: lostText(lag.total) }), Behind: age, Protocol: kind });
  }
  return figures({
    ...(queue && { Kind: kindOf(queue) }),
    State: status,
    Backlog: count(backlogOf(group)),
    Ready: count(counts?.ready),
    "In flight": count(counts?.in_flight),
    Delayed: count(counts?.delayed),
    "Dead-lettered": deadLetters(name, counts?.dead_lettered, queue),
    Oldest: duration(counts?.oldest_age_ms),
  });
}

/** @param {History} history @param {ClusterEvent[]} rebalances @param {GroupLag | null} current Null for a queue. */
function charts(history, rebalances, current) {
  const isQueue = !current;
  const [{ lag = [], consumed = [], behind_ms: behind = [] } = {}] = history.groups;
  const produced = history.total.records_in.map((_, at) =>
    history.topics.length && history.topics.every((it) => it.records_in[at] !== null) ? sum(history.topics, (it) => it.records_in[at]) : null);
  const [marks, title, verb] = [marksOf(rebalances), isQueue ? "Backlog" : "Lag", isQueue ? "finished" : "consumed"];
  const none = "No history for this period";
  return h("div", { class: "thirds" },
    chart({ title, headline: headline([current ? lagText(current.total) : count(latest(lag)), "records"]), history, lines: [{ name: title.toLowerCase(), values: lag }], format: count, axis: short, marks, none }),
    chart({ title: "Time behind", headline: headline([duration(latest(behind)), "or more"]), history, lines: [{ name: "age of the oldest record", values: behind }], format: duration, marks, none }),
    chart({
      title: "Records per second",
      headline: headline([amount(latest(consumed)), verb], [amount(latest(produced)), "produced"]),
      history,
      lines: [{ name: verb, values: consumed }, { name: "produced", values: produced }],
      format: amount,
      axis: short,
      marks,
      none,
    }));
}

/** @param {Row} standing */
const partitionLink = ({ topic, partition, offset }) => link(path`topics/${topic}/records?partition=${partition}&offset=${Math.max(0, offset ?? 0)}`, `${topic}-${partition}`);

/** @param {Row} row @param {number} most */
function lagCell({ lag, log_end: end, upper_bound: isUpperBound }, most) {
  if (lag === null) return end == null ? badge("bad", "No leader") : badge("warn", "Not committed");
  return span("inline", `${isUpperBound ? "≤ " : ""}${count(lag)}`, meter(lag / most));
}

/** @param {Group} group @param {Row[]} partitions @returns {(Column<Row> | false)[]} */
function partitionColumns({ kind, members }, partitions) {
  const [isQueue, most] = [kind === "share", partitions.reduce((most, it) => Math.max(most, it.lag ?? 0), 1)];
  const owners = new Map(members.flatMap((member) => Object.entries(member.assignment).flatMap(([topic, all]) => all.map((it) => [`${topic}-${it}`, member]))));
  /** @param {string} partition */
  const owner = (partition, member = owners.get(partition)) => (member ? [label(member.client), span("faint", ` ${member.host}`)] : span("faint", "none"));
  return [
    { title: "Partition", cell: (standing) => [partitionLink(standing), standing.paused && badge("warn", "Paused")] },
    !isQueue && { title: "Member", cell: (it) => owner(`${it.topic}-${it.partition}`) },
    { title: isQueue ? "Start offset" : "Committed offset", style: "number", cell: (it) => count(it.offset) },
    isQueue && { title: "Ready", style: "number", cell: (it) => count(it.counts?.ready) },
    isQueue && { title: "In flight", style: "number", cell: (it) => count(it.counts?.in_flight) },
    isQueue && { title: "Delayed", style: "number", cell: (it) => count(it.counts?.delayed) },
    { title: isQueue ? "Backlog" : "Lag", style: "number", cell: (it) => lagCell(it, most) },
    partitions.some((it) => it.lost) && { title: "Lost", style: "number", cell: (it) => lostText(it) },
  ];
}

/** @param {Group["members"][0]} member */
function assigned({ assignment }) {
  const topics = Object.entries(assignment).map(([topic, all]) => `${topic} ${all.length > 12 ? `(${count(all.length)} partitions)` : all.join(", ")}`);
  return topics.length ? topics.slice(0, 5).join("; ") + (topics.length > 5 ? `; and ${topics.length - 5} more topics` : "") : span("faint", "none");
}

/** @type {Column<Group["members"][0]>[]} */
const MEMBER_COLUMNS = [
  { title: "Client", cell: (it) => label(it.client) },
  { title: "Host", cell: (it) => it.host },
  { title: "Partitions", style: "wide", cell: assigned },
  { title: "Member ID", style: "minor", cell: (it) => h("code", { class: "faint" }, label(it.id).slice(0, 80)) },
];

/** @param {Page} page @returns {View} */
function progressView(page) {
  const { name } = page;
  const resume = button("Resume", () => resumeGroup(name), { hidden: true });
  /** @param {AbortSignal} signal @returns {Promise<[Described, History, ClusterEvent[]]>} */
  const load = (signal) => Promise.all([
    describe(page, signal),
    read(path`history?group=${name}&window=${windowOf(page)}`, { signal }),
    readEvents(signal, { group: name, limit: 20 }),
  ]);
  const view = live(page.signal, load, ([described, history, rebalances]) => {
    const { group: { pauses }, lag, queue, pause } = described;
    const group = effective(described);
    const { kind, members } = group;
    /** @type {Row[]} */
    const partitions = lag ? lag.partitions.map((it) => ({ ...it, offset: it.committed, counts: null })) : group.partitions;
    const [isQueue, limit] = [kind === "share", Number(page.query.rows) || PAGE_ROWS];
    resume.hidden = !pauses?.length;
    const more = () => {
      remember(page, { rows: String(2 * limit) });
      view.redraw();
    };
    const footer = (/** @type {unknown[]} */ all) => all.length > limit && h("footer", {}, span("faint", `${count(limit)} of ${count(all.length)}`), button("Show more", more));
    // A list that does not fit shows the partitions that are furthest behind.
    const shown = partitions.length > limit ? partitions.toSorted((a, b) => (b.lag ?? 1e18) - (a.lag ?? 1e18)).slice(0, limit) : partitions;
    return [
      pauseNotice(pauses, pause, { kind, partitions }),
      Boolean(pauses?.length) && pauseWarnings(queue),
      queue ? warnings(queue) : lag && diagnosis(lag),
      summary(name, group, lag, queue, history),
      charts(history, rebalances, lag),
      queue && [dropsCard(queue), routesCard(queue), consumersCard(queue)],
      card("Partitions", null, shown.length ? table("Partitions", partitionColumns(group, partitions), shown, { key: (it) => `${it.topic}-${it.partition}` }) : empty("No offsets yet"), footer(partitions)),
      (!queue || members.length > 0) && card("Members", null,
        members.length ? table("Members", MEMBER_COLUMNS, members.slice(0, limit), { key: (it) => it.id }) : empty("No members", isQueue && "Workers that use HTTP are not listed."),
        footer(members)),
      rebalances.length > 0 && card("Rebalances", null, eventsTable("Rebalances", rebalances.slice(0, 10))),
    ];
  });
  const purge = page.section === "queues" && button("Purge", () => purgeQueue(name), { class: "destructive" });
  return { content: view.element, actions: [windowChoice(page), purge, button("Pause", () => pauseGroup(name)), resume, button("Seek", () => seek(name), { class: "primary" })] };
}

/** @param {string} name */
function deleteGroup(name) {
  confirmLoss([{ delete_offsets: { group: name } }], `Delete group ${label(name)}?`, name, "Its offsets are deleted, so its consumers lose their positions. The records stay in their topics.", "Delete group", async () => {
    await send("DELETE", path`groups/${name}`);
    go("groups");
    return `The group ${label(name)} was deleted.`;
  });
}

/** @param {Page} page @returns {View} */
function settingsView(page) {
  const { name, section } = page;
  const isQueue = section === "queues";
  const content = settingsList(page, path`groups/${name}`, (setting) => setting.name === "paused" || /^(consumer|offsets)\./.test(setting.name) !== isQueue);
  const remove = isQueue ? deleteQueue : deleteGroup;
  return { content, actions: button(isQueue ? "Delete queue" : "Delete group", () => remove(name), { class: "destructive" }) };
}

/** @param {Page} page @returns {View} */
export function groupPage(page) {
  if (page.section !== "queues") return tabs(page, { Progress: progressView, Settings: settingsView });

  const { name, signal } = page;
  const title = readQueue(name, signal).catch(() => null).then((queue) => groupLabel(queue ?? { name }));
  return { ...tabs(page, { Progress: progressView, "Dead letters": deadLettersView, Declarations: declarationsView, Settings: settingsView }), title };
}
