// Pauses of groups and queues: how they are shown, and the dialogs that begin and end them.

import { ApiError, now, read, send } from "./api.js";
import { ask, choice, field, row, whenLoaded } from "./dialog.js";
import { badge, h, notice, path } from "./dom.js";
import { and, clock, count, dateTime, groupLabel, label, longDuration, plural, sum } from "./format.js";
import { understand } from "./grammar.js";
import { messageOf } from "./live.js";
import { readQueue } from "./queue.js";

/** @import { Group, GroupRow, Groups, Pause, PauseStatus, Queue } from "./types.js" */

/** The most partitions or members that a sentence names. */
const NAMED = 5;
const MAX_PARTITIONS = 10_000;

/** Null if the broker cannot tell, so that a page does not depend on it. @param {string} name @param {AbortSignal} [signal] @returns {Promise<PauseStatus | null>} */
export const readPause = (name, signal) => read(path`groups/${name}/pause`, { signal }).catch(() => null);

/** The groups and queues that have a pause; none if the broker cannot tell. @param {AbortSignal} signal @returns {Promise<GroupRow[]>} */
export const readPaused = (signal) => read("stats/groups?paused=true", { signal }).then((/** @type {Groups} */ { groups }) => groups, () => []);

/** @param {Pause[]} pauses @param {string} topic @param {number | null} partition Null asks about the whole topic. */
export const covers = (pauses, topic, partition) =>
  pauses.some((pause) => pause.topic === null || (pause.topic === topic && (pause.partition === null || pause.partition === partition)));

/** @param {{ pauses?: Pause[], topics: string[] }} group */
export function pauseBadge({ pauses = [], topics }) {
  const isWhole = pauses.some(({ topic }) => topic === null) || (topics.length > 0 && topics.every((topic) => covers(pauses, topic, null)));
  return pauses.length > 0 && badge("warn", isWhole ? "Paused" : "Partly paused");
}

/** The topics in which a group has offsets, members or pauses. @param {Group} group */
export function topicsOf({ partitions, members, pauses = [] }) {
  const paused = pauses.flatMap(({ topic }) => topic ?? []);
  return [...new Set([...partitions.map(({ topic }) => topic), ...members.flatMap(({ assignment }) => Object.keys(assignment)), ...paused])].sort();
}

/** @param {string[]} names */
const some = (names) => and(names.length > NAMED ? [...names.slice(0, NAMED), `${count(names.length - NAMED)} more`] : names);

/** @param {number | null} until */
function endOf(until) {
  if (until === null) return "until it is resumed";
  const left = until - now();
  return `until ${left < 12 * 36e5 ? clock(until) : dateTime(until)} (${longDuration(left)} from now)`;
}

/** One sentence for each time at which pauses end. @param {Pause[]} pauses */
function sentences(pauses) {
  const byEnd = [...Map.groupBy(pauses, (pause) => pause.until_ms)];
  const shown = byEnd.slice(0, NAMED).map(([until, ending]) => {
    const scopes = ending.map(({ topic, partition }) => (partition === null ? String(topic) : `${topic}-${partition}`));
    return `Paused${ending.some(({ topic }) => topic === null) ? "" : ` in ${some(scopes)}`} ${endOf(until)}.`;
  });
  return [...shown, ...(byEnd.length > NAMED ? ["It has further pauses."] : [])].join(" ");
}

/** @param {PauseStatus} status */
export function awaited({ waiting_for: members }) {
  if (!members.length) return "Waiting for a rebalance or an open transaction to end.";
  return `Waiting for ${some(members.map(({ client, host }) => `${label(client)} on ${host}`))} to commit and give up the partitions.`;
}

/** @typedef {{ kind: Group["kind"], partitions: { paused?: boolean, lag: number | null, upper_bound?: boolean }[] }} Backlog */

/** @param {Backlog} group */
function waiting({ kind, partitions }) {
  const paused = partitions.filter((it) => it.paused);
  const held = sum(paused, ({ lag }) => lag ?? 0);
  const isUnknown = paused.some(({ lag }) => lag === null);
  const records = isUnknown ? "An unknown number of records" : `${paused.some((it) => it.upper_bound) ? "Up to " : ""}${plural(held, "record")}`;
  // A queue's own warnings say whether retention applies to it.
  return (isUnknown || held > 0) && ` ${records} waiting${paused.length === partitions.length ? "" : " there"}.${kind === "share" ? "" : " Retention continues meanwhile."}`;
}

/** @param {Pause[] | undefined} pauses @param {PauseStatus | null} status @param {Backlog} [group] */
export function pauseNotice(pauses, status, group) {
  if (!pauses?.length) return null;
  if (status?.without_effect) return notice("bad", h("strong", {}, "Its pause has no effect."), ` ${messageOf(status.without_effect)}`);
  const isPending = status !== null && status.pauses.length > 0 && !status.released;
  return notice("warn", h("strong", {}, sentences(pauses)), isPending && ` ${awaited(status)}`, group && waiting(group));
}

/** @param {Queue | null} queue */
export const pauseWarnings = (queue) => (queue?.pause_warnings ?? []).map((warning) => notice("warn", messageOf(warning)));

/** Converts `0, 3-5` to numbers. @param {string} text */
function parsePartitions(text) {
  return text.split(",").flatMap((part) => {
    const [, first, last = first] = /^\s*(\d+)\s*(?:-\s*(\d+)\s*)?$/.exec(part) ?? [];
    const length = Number(last) - Number(first) + 1;
    if (!(length >= 1 && length <= MAX_PARTITIONS)) throw new Error(`'${part.trim()}' is not a partition, or a range such as 3-5.`);
    return Array.from({ length }, (_, at) => Number(first) + at);
  });
}

/** @param {string[]} topics @param {boolean} offersAll */
export function topicChoice(topics, offersAll) {
  const element = choice("Topic", "topic", topics);
  if (offersAll) element.querySelector("select")?.prepend(new Option("All topics", "", true, true));
  return element;
}

/** @param {string[]} topics */
const scopeFields = (topics) => topics.length > 0 &&
  row(topicChoice(topics, true), field("Partitions", "partitions", { placeholder: "all" }, "Such as 3, or 0, 4-7"));

/** The API's `partitions` for the values of `scopeFields`. @param {Record<string, string>} values @param {string[]} topics */
function scopesOf({ topic, partitions = "" }, topics) {
  if (!partitions.trim()) return topic ? [topic] : [];
  if (!topic && topics.length > 1) throw new Error("Choose the topic of these partitions.");
  return parsePartitions(partitions).map((partition) => `${topic || topics[0]}:${partition}`);
}

/** Asks where a running group continues in partitions without a committed offset, if it has any. @param {Group} group */
export function uncommittedField({ kind, members, partitions }) {
  const committed = new Set(partitions.filter(({ offset }) => (offset ?? -1) >= 0).map(({ topic, partition }) => `${topic}:${partition}`));
  const assigned = members.flatMap(({ assignment }) => Object.entries(assignment)).flatMap(([topic, indexes]) => indexes.map((index) => `${topic}:${index}`));
  const places = { "": "Not chosen", start: "At their start, skipping nothing", end: "At their end, skipping what is unread" };
  return kind !== "share" && assigned.some((name) => !committed.has(name)) && choice("In uncommitted partitions, continue", "uncommitted", places);
}

/** @param {Group} group */
function effectOf({ kind, members }) {
  if (kind === "share") return h("p", {}, "Its consumers stay connected and get nothing new. They can finish what they hold, and producers can still write.");
  return [
    h("p", {}, "Its members stay connected. They commit their offsets and give up the paused partitions, which takes a few seconds."),
    !members.length && notice("warn", "It has no members. The pause applies to those that join, but not to consumers that assign partitions themselves."),
  ];
}

/** A queue exists, and can be paused, even if its share group does not. @param {string} name @param {AbortSignal} [signal] @returns {Promise<Group>} */
export async function readGroupOrQueue(name, signal) {
  try {
    return await read(path`groups/${name}`, { signal });
  } catch (error) {
    const queue = error instanceof ApiError && error.status === 404 && (await readQueue(name, signal));
    if (!queue) throw error;
    return { kind: "share", state: queue.state, members: [], partitions: [], dead_letters: null, counts: null, pauses: (await readPause(name, signal))?.pauses ?? [] };
  }
}

/** @param {string} name */
async function describe(name) {
  const group = await readGroupOrQueue(name);
  return { group, queue: group.kind === "share" ? await readQueue(name) : null };
}

/** @param {string} name */
export const pauseGroup = (name) => whenLoaded(`Pause ${label(name)}`, describe(name), ({ group, queue }) => {
  const topics = topicsOf(group);
  const content = [
    effectOf(group),
    pauseWarnings(queue),
    scopeFields(topics),
    uncommittedField(group),
    field("Duration", "duration", { placeholder: "until resumed" }, `Such as 30m or 1h30m.${queue ? "" : " Retention continues during a pause."}`),
  ];
  ask(`Pause ${groupLabel(queue ?? { name })}`, content, "Pause", async (values) => {
    const partitions = scopesOf(values, topics);
    const duration = values.duration.trim() ? (await understand("duration", values.duration)).value : null;
    /** @type {PauseStatus} */
    const { released } = await send("POST", path`groups/${name}/pause`, { partitions, duration_ms: duration, uncommitted: values.uncommitted || undefined });
    return released ? "The pause is in effect." : "The pause takes effect once the members have committed.";
  });
});

/** @param {string} name */
export const resumeGroup = (name) => whenLoaded(`Resume ${label(name)}`, describe(name), ({ group, queue }) => {
  const shown = groupLabel(queue ?? { name });
  const topics = topicsOf(group);
  const content = [h("p", {}, group.pauses?.length ? sentences(group.pauses) : "Nothing is paused."), scopeFields(topics)];
  ask(`Resume ${shown}`, content, "Resume", async (values) => {
    /** @type {PauseStatus} */
    const { pauses } = await send("POST", path`groups/${name}/resume`, { partitions: scopesOf(values, topics) });
    return pauses.length ? `Other partitions of ${shown} stay paused.` : `Nothing of ${shown} is paused any more.`;
  });
});
