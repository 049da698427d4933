// The dialog that moves a group's or queue's offsets, after showing what that replays or skips.
//
// The broker's preview has the effect, and the request that confirms it. A proxy's timeout ends that request, but not the seek.

import { ApiError, read, send } from "./api.js";
import { askWithPreview, choice, field, row, whenLoaded } from "./dialog.js";
import { button, h, notice, path, span, update } from "./dom.js";
import { count, dateTime, label, longDuration, plural, POSITION_HELP } from "./format.js";
import { understand } from "./grammar.js";
import { messageOf } from "./live.js";
import { lossNotices } from "./losses.js";
import { awaited, covers, readPause, topicChoice, topicsOf, uncommittedField } from "./pause.js";
import { table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Group, Pause } from "./types.js" */
/** @typedef {Api["Jump"]} Jump */

const MAX_WAIT_MS = 300_000;
const POLL_MS = 500;
const SHOWN_JUMPS = 100;
const QUEUE_TARGETS = { position: "An offset or a time", distance: "A distance from the current offset" };
const TARGETS = { ...QUEUE_TARGETS, committed: "Where the group was at a time", undo: "Undo the last seek" };

/** @param {Jump} jump */
function effect({ replayed, skipped, upper_bound: isUpperBound }) {
  const mark = isUpperBound ? "up to " : "";
  if (replayed) return `replay ${mark}${count(replayed)}`;
  if (skipped) return span("warn", `skip ${mark}${count(skipped)}`);
  return span("faint", skipped === null ? "unknown" : "no change");
}

/** @type {Column<Jump>[]} */
const COLUMNS = [
  { title: "Partition", style: "name", cell: ({ topic, partition }) => `${topic}-${partition}` },
  { title: "Offset now", style: "number", cell: ({ from }) => count(from) },
  { title: "New offset", style: "number", cell: ({ to }) => count(to) },
  { title: "Effect", style: "number", cell: effect },
];

/** The part of the request that says where to go, and how a time in it was understood. @param {Record<string, string>} values */
async function destinationOf({ target, to, distance, time }) {
  if (target === "undo") return { body: { undo: true }, understood: "" };
  if (target === "committed") {
    const { value, text } = await understand("time", time);
    return { body: { committed_at_ms: value }, understood: text };
  }
  if (target === "distance") {
    const { value } = await understand("position", distance);
    if (!/^[+-]/.test(value)) throw new Error("Give the distance with its sign: +1 skips a record, and -10 replays ten.");
    return { body: { by: Number(value) }, understood: "" };
  }
  const { value, text } = await understand("position", to);
  if (/^[+-]/.test(value)) throw new Error(`For ${value}, choose the target "${QUEUE_TARGETS.distance}".`);
  return { body: { to: value }, understood: text };
}

/** @param {Jump} jump */
function nextRecord({ topic, partition, next }) {
  if (!next) return null;
  const time = typeof next.timestamp_ms === "number" ? `, time ${dateTime(next.timestamp_ms)}` : "";
  return h("p", {}, `The next record of ${topic}-${partition} has offset ${count(next.offset)}${time}, key `, h("code", {}, next.key ?? "null"), ", value ", h("code", {}, next.value ?? "null"));
}

/** @param {Api["SeekPreview"]} plan @param {string} understood @param {boolean} isUndo */
async function outcomeNotices({ outcome, partitions, warnings, changes, time_ms: time, recorded_ms: recorded }, understood, isUndo) {
  const skips = partitions.some(({ skipped }) => skipped);
  return [
    notice(skips ? "warn" : "plain", h("strong", {}, `This ${outcome ?? "sets the group's first offsets there"}.`), skips && " Skipped records are never delivered to this group."),
    changes.length > 0 && (await lossNotices(changes)),
    warnings.map((warning) => notice("warn", messageOf(warning))),
    typeof time === "number" && h("p", {}, `These are the first records at or after ${understood}.`),
    typeof recorded === "number" && h("p", {}, isUndo ? `These are the offsets from before the seek at ${dateTime(recorded)}.`
      : `These offsets were recorded at ${dateTime(recorded)}, as the last before ${understood}.`),
    partitions.slice(0, SHOWN_JUMPS).map(nextRecord),
  ];
}

/** A pause as the group's setting `paused` lists it. @param {Pause} pause */
const entryOf = ({ topic, partition, until_ms: until }) => `${topic ?? "*"}${partition === null ? "" : `:${partition}`}${until === null ? "" : `@${until}`}`;

/**
 * Sends a seek that waits for the members, and shows in `progress` for which.
 * @param {string} name @param {object} body @param {Jump[]} jumps @param {HTMLElement} progress
 */
async function seekAndWait(name, body, jumps, progress) {
  const earlier = await readPause(name);
  const others = new Set(earlier?.pauses.map(entryOf));
  const topics = new Set(jumps.map(({ topic }) => topic));
  const end = new AbortController();
  let isCancelled = false;

  /** The seek fails once its partitions are no longer paused. @param {string[]} entries */
  async function cancel(entries) {
    isCancelled = true;
    await send("POST", path`groups/${name}/resume`, { entries }).catch((error) => update(progress, notice("bad", messageOf(error))));
  }
  async function watch() {
    const status = await readPause(name, end.signal);
    if (end.signal.aborted) return;

    if (status?.pauses.length && !status.released) {
      const own = status.pauses.filter(({ topic, until_ms: until }) => until !== null && topics.has(topic ?? "")).map(entryOf).filter((entry) => !others.has(entry));
      update(progress, [
        notice("plain", h("strong", {}, "Nothing has moved yet."), ` ${awaited(status)} The seek gives up after ${longDuration(MAX_WAIT_MS)}. Closing this dialog does not cancel it.`),
        earlier && own.length > 0 && h("div", { class: "buttons" }, button("Cancel the seek", () => cancel(own))),
      ]);
    }
    setTimeout(watch, POLL_MS);
  }

  update(progress, notice("plain", "Asking the members to give up the partitions…"));
  setTimeout(watch, POLL_MS);
  try {
    return await send("POST", path`groups/${name}/seek`, { ...body, max_wait_ms: MAX_WAIT_MS });
  } catch (error) {
    if (isCancelled && error instanceof ApiError && error.code === "NON_EMPTY_GROUP") throw new Error("The seek was cancelled, and nothing was moved.", { cause: error });
    throw error;
  } finally {
    end.abort();
    update(progress, null);
  }
}

/** @param {string} name @param {Record<string, string>} values */
async function preview(name, values) {
  const { body, understood } = await destinationOf(values);
  const scope = { topic: values.topic?.trim() || undefined, partition: values.partition ? Number(values.partition) : undefined };
  /** @type {Api["SeekPreview"]} */
  const plan = await read(path`groups/${name}/seek/preview`, { method: "POST", body: { ...body, ...scope, uncommitted: values.uncommitted || undefined } });
  const { request, members, partitions: jumps } = plan;
  const progress = h("div", { class: "stack" });

  const content = [
    await outcomeNotices(plan, understood, values.target === "undo"),
    table("Preview", COLUMNS, jumps.slice(0, SHOWN_JUMPS)),
    jumps.length > SHOWN_JUMPS && h("p", { class: "faint" }, `These are the first ${SHOWN_JUMPS} of ${count(jumps.length)} partitions.`),
    !request && notice("warn", `Stop the group's ${plural(members, "member")} first, and then preview again. A running member would overwrite the new offsets.`),
    request?.live && notice("plain", `The group has ${plural(members, "member")}, so it is paused in these partitions for a few seconds, and then continues at the new offsets. `,
      jumps.some(({ next }) => next) ? "If it reads on before that pause, nothing is skipped." : "It reads on until then, so the numbers may differ from these."),
    progress,
  ];
  async function run() {
    /** @type {Group} */
    const after = await (members ? seekAndWait(name, { ...request }, jumps, progress) : send("POST", path`groups/${name}/seek`, { ...request }));
    const staysPaused = jumps.some(({ topic, partition }) => covers(after.pauses ?? [], topic, partition));
    return `The offsets of ${label(name)} were reset.${staysPaused ? " It stays paused." : ""}`;
  }
  return { content, action: request ? `Reset offsets of ${label(name)}` : undefined, run };
}

/** @param {string} name @param {Group} group */
function open(name, group) {
  const topics = topicsOf(group);
  const isQueue = group.kind === "share";
  const targets = isQueue ? QUEUE_TARGETS : TARGETS;
  const topic = topics.length ? topicChoice(topics, targets === TARGETS && topics.length > 1) : field("Topic", "topic");
  const scope = h("fieldset", {}, row(topic, field("Partition", "partition", { type: "number", min: 0, placeholder: "all" })));
  const inputs = Object.entries({
    position: field("Seek to", "to", { required: true }, POSITION_HELP),
    distance: field("Distance", "distance", { required: true }, "+1 skips a record in each chosen partition, and -10 replays ten"),
    committed: field("Time", "time", { required: true }, "A local time such as 2026-02-14 08:00, or 40m ago. Up to a minute of work before it may be repeated."),
  }).map(([target, input]) => h("fieldset", { "data-target": target }, input));

  /** A disabled field is neither checked nor submitted. @param {string} target */
  function showFields(target) {
    scope.hidden = scope.disabled = target === "undo";
    for (const input of inputs) input.hidden = input.disabled = input.dataset.target !== target;
  }
  const change = (/** @type {{ target: HTMLSelectElement }} */ { target }) => showFields(target.value);
  showFields("position");
  askWithPreview(`Seek ${label(name)}`, [h("div", { change }, choice("Target", "target", targets)), scope, inputs, uncommittedField(group)], (values) => preview(name, values));
}

/** @param {string} name */
export const seek = (name) => whenLoaded(`Seek ${label(name)}`, read(path`groups/${name}`), (group) => open(name, group));
