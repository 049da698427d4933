// The dialog that moves a group's or queue's offsets, after showing what that replays or skips.
//
// The preview resolves an offset or a time. A distance applies to one topic, and counts from the members' last commit
// before the pause. A proxy's timeout ends the request, but not the seek.

import { ApiError, read, send } from "./api.js";
import { askWithPreview, choice, field, row, whenLoaded } from "./dialog.js";
import { button, h, notice, path, search, span, update } from "./dom.js";
import { count, dateTime, label, longDuration, plural, position, POSITION_HELP, sum } from "./format.js";
import { messageOf } from "./live.js";
import { lossNotices } from "./losses.js";
import { awaited, covers, readPause, topicChoice, topicsOf, uncommittedField } from "./pause.js";
import { table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Child, EarlierOffsets, Group, Pause } from "./types.js" */
/** @typedef {Api["Jump"] & { topic: string }} Jump */
/** @typedef {Api["SeekOffset"]} Offset */
/**
 * @typedef {object} Plan
 * @property {Jump[]} jumps
 * @property {object} body The request for exactly these jumps.
 * @property {object} [liveBody] The request if it differs while members are reading.
 * @property {Child} [notes]
 */

const MAX_WAIT_MS = 300_000;
const POLL_MS = 500;
const SHOWN_JUMPS = 100;
const QUEUE_TARGETS = { position: "An offset or a time", distance: "A distance from the current offset" };
const TARGETS = { ...QUEUE_TARGETS, committed: "Where the group was at a time", undo: "Undo the last seek" };

/** @param {Jump} jump */
function effect({ from, to }) {
  if (from === null || from === to) return span("faint", from === null ? "first offset" : "no change");
  return from > to ? `replay ${count(from - to)}` : span("warn", `skip ${count(to - from)}`);
}

/** @type {Column<Jump>[]} */
const COLUMNS = [
  { title: "Partition", style: "name", cell: ({ topic, partition }) => `${topic}-${partition}` },
  { title: "Offset now", style: "number", cell: ({ from }) => count(from) },
  { title: "New offset", style: "number", cell: ({ to }) => count(to) },
  { title: "Effect", style: "number", cell: effect },
];

/** @param {string} name @param {string} topic @param {object} body @returns {Promise<Plan>} */
async function planTopic(name, topic, body) {
  /** @type {Api["SeekPreview"]} */
  const { to, topic_id, partitions } = await read(path`groups/${name}/seek/preview`, { method: "POST", body });
  return { jumps: partitions.map((jump) => ({ ...jump, topic })), body: { topic, to, topic_id } };
}

/** Joins the plans of several topics into one request, which moves all offsets or none. @param {Plan[]} plans @returns {Plan} */
function joined(plans) {
  if (plans.length === 1) return plans[0];
  const jumps = plans.flatMap((plan) => plan.jumps);
  return { jumps, body: { offsets: jumps.map(({ topic, partition, to }) => ({ topic, partition, offset: to })) } };
}

/** @param {string} name @param {string[]} topics @param {number | null} partition @param {string} typed @returns {Promise<Plan>} */
async function planDistance(name, topics, partition, typed) {
  const text = typed.trim().replaceAll(",", "");
  if (!/^[+-]\d{1,15}$/.test(text)) throw new Error("Give the distance with its sign: +1 skips a record, and -10 replays ten.");
  if (topics.length > 1) throw new Error("Choose one topic for a distance.");

  const body = { topic: topics[0], partition, by: Number(text) };
  const plan = await planTopic(name, topics[0], body);
  return { ...plan, liveBody: { ...plan.body, ...body, to: undefined } };
}

/** @param {string} name @param {Record<string, string>} when @param {(place: Omit<Offset, "offset">) => boolean} isChosen @returns {Promise<Plan>} */
async function planHistory(name, when, isChosen) {
  /** @type {EarlierOffsets} */
  const history = await read(`${path`groups/${name}/history`}${search(when)}`);
  const offsets = history.offsets.filter(isChosen);
  if (!offsets.length) throw new Error("The group had no offsets in these partitions then.");

  const byTopic = [...Map.groupBy(offsets, ({ topic }) => topic)];
  const plan = joined(await Promise.all(byTopic.map(([topic, ofTopic]) => planTopic(name, topic, { offsets: ofTopic }))));
  const deleted = sum(plan.jumps, ({ to }) => to) - sum(offsets, ({ offset }) => offset);
  const unmoved = history.without_offset?.filter(isChosen).length ?? 0;
  const notes = [
    h("p", {}, `These are the offsets ${when.at ? "that were recorded at" : "from before the seek at"} ${dateTime(history.time_ms)}.`),
    deleted > 0 && notice("warn", `${plural(deleted, "record")} after them can no longer be replayed, because of retention or a trim.`),
    unmoved > 0 && notice("warn", `The seek leaves out ${plural(unmoved, "partition")} in which the group had no offset then.`),
  ];
  return { ...plan, notes };
}

/** @param {string} name @param {string[]} known The group's topics. @param {Record<string, string>} values @returns {Promise<Plan>} */
async function planOf(name, known, values) {
  if (values.target === "undo") return planHistory(name, { before: "seek" }, () => true);

  const topics = values.topic ? [values.topic.trim()] : known;
  const partition = values.partition ? Number(values.partition) : null;
  if (partition !== null && topics.length > 1) throw new Error("Choose the topic of this partition.");
  if (values.target === "committed") {
    return planHistory(name, { at: position(values.time) }, (place) => (!values.topic || place.topic === topics[0]) && (partition === null || place.partition === partition));
  }

  if (!topics.length) throw new Error("Name the topic.");
  if (values.target === "distance") return planDistance(name, topics, partition, values.distance);
  return joined(await Promise.all(topics.map((topic) => planTopic(name, topic, { topic, partition, to: position(values.to) }))));
}

/** @param {string} name @param {Jump[]} jumps */
async function outcomeNotices(name, jumps) {
  const [replayed, skipped] = [1, -1].map((sign) => sum(jumps, ({ from, to }) => Math.max(0, sign * ((from ?? to) - to))));
  const outcome = [replayed > 0 && `replays ${plural(replayed, "record")}`, skipped > 0 && `skips ${plural(skipped, "record")}`].filter(Boolean).join(" and ");

  // Only the broker knows what a partition without an offset would skip.
  const changes = [...Map.groupBy(jumps, ({ topic }) => topic)].map(([topic, ofTopic]) =>
    ({ seek: { group: name, topic, offsets: Object.fromEntries(ofTopic.map(({ partition, to }) => [partition, to])) } }));
  const losses = await lossNotices(changes);
  const otherwise = losses.length ? "skips records" : "neither replays nor skips records";
  return [notice(skipped ? "warn" : "plain", h("strong", {}, `This ${outcome || otherwise}.`), skipped > 0 && " Skipped records are never delivered to this group."), losses];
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

/** @param {string} name @param {string[]} topics @param {Record<string, string>} values */
async function preview(name, topics, values) {
  /** @type {[Plan, Group]} */
  const [{ jumps, body, liveBody, notes }, { kind, members, pauses }] = await Promise.all([planOf(name, topics, values), read(path`groups/${name}`)]);
  const mustStop = members.length > 0 && (kind === "share" || !pauses);
  const isLive = members.length > 0 && !mustStop && !jumps.every(({ topic, partition }) => covers(pauses ?? [], topic, partition));
  const progress = h("div", { class: "stack" });

  const content = [
    await outcomeNotices(name, jumps),
    notes,
    table("Preview", COLUMNS, jumps.slice(0, SHOWN_JUMPS)),
    jumps.length > SHOWN_JUMPS && h("p", { class: "faint" }, `These are the first ${SHOWN_JUMPS} of ${count(jumps.length)} partitions.`),
    mustStop && notice("warn", `Stop the group's ${plural(members.length, "member")} first, and then preview again. A running member would overwrite the new offsets.`),
    isLive && notice("plain", `The group has ${plural(members.length, "member")}, so it is paused in these partitions for a few seconds, and then continues at the new offsets. `,
      liveBody ? "The distance counts from the last commit before that pause, so the offsets may differ from these." : "It reads on until then, so the numbers of records may differ from these."),
    progress,
  ];
  async function run() {
    const request = isLive ? { ...(liveBody ?? body), live: true, uncommitted: values.uncommitted || undefined } : body;
    /** @type {Group} */
    const after = await (members.length ? seekAndWait(name, request, jumps, progress) : send("POST", path`groups/${name}/seek`, request));
    const staysPaused = jumps.some(({ topic, partition }) => covers(after.pauses ?? [], topic, partition));
    return `The offsets of ${label(name)} were reset.${staysPaused ? " It stays paused." : ""}`;
  }
  return { content, action: mustStop ? undefined : `Reset offsets of ${label(name)}`, run };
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
  askWithPreview(`Seek ${label(name)}`, [h("div", { change }, choice("Target", "target", targets)), scope, inputs, uncommittedField(group)], (values) => preview(name, topics, values));
}

/** @param {string} name */
export const seek = (name) => whenLoaded(`Seek ${label(name)}`, read(path`groups/${name}`), (group) => open(name, group));
