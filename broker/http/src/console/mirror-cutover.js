// The dialogs that end a mirror: promotion, failover and deletion. Each first shows what would be waited for or lost.

import { read, send } from "./api.js";
import { askWithPreview, confirmByName, field, whenLoaded } from "./dialog.js";
import { button, h, notice, path, replace } from "./dom.js";
import { count, duration, label, plural, printable } from "./format.js";
import { messageOf } from "./live.js";
import { notices } from "./mirror-actions.js";
import { go } from "./route.js";

/** @import { Api, Mirror, MirrorTopic } from "./types.js" */

const PROMOTION_TIMEOUT_MS = 60_000;
const POLL_INTERVAL_MS = 300;

/** @param {string} typed */
const topicsField = (typed) => field("Topics", "topics", { placeholder: "all", value: typed }, "Names, with commas");
/** @param {string} typed */
const namesIn = (typed) => typed.split(",").map((topic) => topic.trim()).filter(Boolean);

/**
 * Returns when all of these topics are writable, and until then shows in `progress` what they wait for.
 * @param {string} name @param {string[]} started @param {HTMLElement} progress
 */
async function waitUntilWritable(name, started, progress) {
  const deadline = performance.now() + 2 * PROMOTION_TIMEOUT_MS;
  for (;;) {
    /** @type {Mirror} */
    const mirror = await read(path`mirrors/${name}`);
    const topics = mirror.topics.filter((topic) => started.includes(topic.name));
    const refused = topics.find((topic) => topic.state === "mirroring");
    if (refused) throw new Error(`Topic ${refused.name} was not promoted: ${refused.note ?? "the time has run out"}`);

    const pending = topics.filter((topic) => topic.state !== "stopped");
    if (!pending.length) return;
    const [{ name: first, state, note, problems }] = pending;
    if (performance.now() > deadline) throw new Error(`Topic ${first} is still ${state}. The mirror's page shows why.`);

    const cause = note ?? problems[0]?.reason;
    const done = `${count(topics.length - pending.length)} of ${plural(topics.length, "topic")} writable.`;
    replace(progress, notice("plain", `${done} Topic ${label(first)} is ${state}${cause ? `: ${printable(cause)}` : ""}.`));
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  }
}

/**
 * Promotes topics or fails them over, and returns their number.
 * @param {string} name @param {"promote" | "failover"} verb @param {object} body @param {HTMLElement} progress
 */
async function stopTopics(name, verb, body, progress) {
  replace(progress, notice("plain", "Starting…"));
  try {
    /** @type {Api["MirrorSwitch"]} */
    const { topics } = await send("POST", path`mirrors/${name}/${verb}`, body);
    await waitUntilWritable(name, topics, progress);
    return topics.length;
  } finally {
    replace(progress, null);
  }
}

/** Closes the promotion's dialog, and opens the failover's. @param {string} name @param {string} topics */
function failoverOffer(name, topics) {
  /** @param {Event} event */
  const open = (event) => {
    /** @type {HTMLElement} */ (event.target).closest("dialog")?.close();
    failOver(name, topics);
  };
  return [h("p", {}, "If the source is lost, a failover makes the topics writable without it."), h("div", { class: "buttons" }, button("Fail over instead", open))];
}

/** @param {string} name */
export function promote(name) {
  const content = [
    h("p", {}, "A promotion makes the topics writable here, and ends their copy for good. First stop their producers and consumers at the source."),
    topicsField(""),
  ];
  askWithPreview(`Promote mirror ${label(name)}`, content, async (values) => {
    const topics = namesIn(values.topics);
    /** @type {Api["MirrorReadiness"]} */
    const { obstacles, warnings } = await read(path`mirrors/${name}/readiness`, { method: "POST", body: { promote: topics } });
    const progress = h("div", { role: "status" });
    const run = async () => `${plural(await stopTopics(name, "promote", { topics, timeout_ms: PROMOTION_TIMEOUT_MS }, progress), "topic")} promoted.`;

    if (obstacles.length) {
      const offer = obstacles.some((it) => it.kind === "source") && failoverOffer(name, values.topics);
      return { content: [h("p", {}, "The promotion would wait for this:"), notices("warn", obstacles.map((it) => it.reason)), offer], run };
    }
    return { content: [notice("good", "Nothing is missing, and no client uses these topics at the source."), notices("warn", warnings), progress], action: "Promote", run };
  });
}

/** @param {MirrorTopic} topic */
function lossOf({ name, lag_at_least: lost, behind_ms: behind, open_transactions: open }) {
  const offsets = lost == null ? "an unknown number of offsets" : `at least ${plural(lost, "offset")}`;
  const complete = behind === null ? "It was never known to be complete." : `It was last complete ${duration(behind)} ago.`;
  return `Topic ${name} loses ${offsets}${open ? `, and aborts ${plural(open, "open transaction")}` : ""}. ${complete}`;
}

/** What a failover of these topics means for the groups. @param {Mirror} mirror @param {boolean} isPartial */
const groupWarnings = ({ offsets_age_ms: age, uncopied_groups: uncopied, groups_ahead: ahead }, isPartial) => [
  age === null ? "The age of the group offsets is unknown: they may be old or missing." : `The group offsets are ${duration(age)} old. Consumers repeat what they have read since.`,
  ...(isPartial ? ["Group offsets in the other topics still follow the source. Fail all topics of an application over together, or it skips input."] : []),
  ...uncopied.map(({ group }) => `Group ${group} resumes at the offsets that it has here, which do not follow the source's.`),
  ...ahead.map((group) => `Group ${group} got its last offsets while a partition had an error, and may skip input whose output is missing.`),
];

/** @param {string} name @param {string} [typed] The topics to begin with. */
export function failOver(name, typed = "") {
  const content = [h("p", {}, "A failover makes the topics writable here without the source, and ends their copy for good. What has not been copied is lost."), topicsField(typed)];
  askWithPreview(`Fail over mirror ${label(name)}`, content, async (values) => {
    const topics = namesIn(values.topics);
    /** @type {Mirror} */
    const mirror = await read(path`mirrors/${name}`);
    const unknown = topics.find((topic) => !mirror.topics.some((it) => it.name === topic));
    if (unknown) throw new Error(`The mirror has no topic ${unknown}.`);

    const copied = mirror.topics.filter((it) => it.state === "mirroring" || it.state === "promoting");
    const chosen = copied.filter((it) => !topics.length || topics.includes(it.name));
    const skipped = Object.keys(topics.length ? {} : mirror.skipped).map((topic) => `Topic ${topic} has no copy here.`);
    const progress = h("div", { role: "status" });
    const run = async () => `${plural(await stopTopics(name, "failover", { topics }, progress), "topic")} failed over.`;
    const warnings = groupWarnings(mirror, chosen.length < copied.length);
    return { content: [notices("bad", [...skipped, ...chosen.map(lossOf)]), notices("warn", warnings), progress], action: "Fail over", run };
  });
}

/** Asks the source for its writes to the stopped topics, and says what it has. @param {Mirror} mirror @returns {Promise<string[]>} */
async function lateWrites({ name, topics }) {
  const stopped = topics.filter((it) => it.state === "stopped");
  if (!stopped.length) return [];

  /** @type {string[]} */
  const lines = [];
  /** @type {Api["MirrorLateWrites"] | undefined} */
  const checked = await read(path`mirrors/${name}/late-writes`).catch((error) => void lines.push(`The source cannot be checked for late writes. ${messageOf(error)}`));
  for (const topic of stopped) {
    const late = checked?.topics[topic.name] ?? topic.lag;
    if (late) lines.push(`The source has ${plural(late, "offset")} of topic ${topic.name} that did not arrive here.`);
    else if (checked?.topics[topic.name] === null) lines.push(`Topic ${topic.name} cannot be checked for late writes.`);
  }
  return lines;
}

/** @param {Mirror} mirror */
export function deleteMirror(mirror) {
  const { name } = mirror;
  const title = `Delete mirror ${label(name)}?`;
  async function run() {
    await send("DELETE", path`mirrors/${name}`);
    go("mirrors");
    return `Mirror ${name} was deleted.`;
  }
  whenLoaded(title, lateWrites(mirror), (lines) =>
    confirmByName(title, name, ["Its topics stay, and late writes at the source are not reported any more.", notices("warn", lines)], "Delete mirror", run));
}
