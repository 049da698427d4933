// The mirrors, and the topics of one.

import { read, send } from "./api.js";
import { ask } from "./dialog.js";
import { badge, button, empty, figures, h, link, notice, path } from "./dom.js";
import { capitalized, count, duration, label, NONE, plural, printable, sum } from "./format.js";
import { live } from "./live.js";
import { newMirror } from "./mirror-actions.js";
import { deleteMirror, failOver, promote } from "./mirror-cutover.js";
import { listing, selected } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Child, Mirror, MirrorTopic, Page, View } from "./types.js" */

/** The number of problems of a topic, and of skipped topics of a mirror, that are shown. */
const SHOWN_PROBLEMS = 5;

/** @param {MirrorTopic} topic */
const failedPartitions = (topic) => topic.problems.filter((it) => it.severity !== "retrying").length;
/** @param {Mirror} mirror */
const mirrored = (mirror) => mirror.topics.filter((it) => ["mirroring", "promoting", "stopping"].includes(it.state));
/** @param {Mirror} mirror */
const isActive = (mirror) => mirror.adds_topics || mirrored(mirror).length > 0;
/** @param {Mirror} mirror */
const sourceOf = (mirror) => label(mirror.settings["bootstrap.servers"] ?? "");

/** A total is unknown if a part is. @param {MirrorTopic[]} topics */
function lagOf(topics) {
  if (!topics.length) return NONE;
  return topics.some((it) => it.lag === null) ? "Unknown" : count(sum(topics, (it) => it.lag));
}

/** @param {Mirror} mirror */
function mostBehind(mirror) {
  const topics = mirrored(mirror);
  return !topics.length || topics.some((it) => it.behind_ms === null) ? null : topics.reduce((most, it) => Math.max(most, it.behind_ms ?? 0), 0);
}

/** @param {MirrorTopic} topic */
const hasLateWrites = (topic) => topic.state === "stopped" && (topic.lag ?? 0) > 0;

/** The worst of what makes `alluvium mirror status` fail, or null. @param {Mirror} mirror */
function failureOf(mirror) {
  const isRunning = isActive(mirror) && !mirror.paused;
  if (isRunning && mirror.source_error !== null) return "Source unavailable";
  if (mirror.topics.some(failedPartitions)) return "Failed partitions";
  if (mirror.topics.some(hasLateWrites)) return "Late writes at the source";
  if (mirror.topics.some((it) => it.state === "stopped" && it.note)) return "Late writes cannot be checked";
  if (mirror.topics.some((it) => it.state === "returning")) return "Return not finished";
  if (Object.keys(mirror.skipped).length) return "Skipped topics";
  if (mirror.uncopied_groups?.length) return "Groups not copied";
  if (isRunning && mirror.offsets_stale) return "Group offsets stale";
  return isRunning && mirror.definition_problems?.length ? "Definitions not copied" : null;
}

/** @param {Mirror} mirror */
function mirrorBadge(mirror) {
  const failure = failureOf(mirror);
  if (failure) return badge("bad", failure);
  if (!isActive(mirror)) return badge("plain", "Stopped");
  return mirror.paused ? badge("warn", "Paused") : badge("good", "Mirroring");
}

/**
 * Keeps a notice for each failing mirror current, apart from the page's own data, so that a slow controller does not delay that.
 * @param {AbortSignal} signal @param {() => void} changed @returns {() => Child}
 */
export function watchFailingMirrors(signal, changed) {
  /** @type {Mirror[]} */
  let failing = [];
  /** @param {AbortSignal} signal @returns {Promise<Api["Mirrors"] | null>} */
  const load = (signal) => read("mirrors", { signal }).catch(() => null);
  live(signal, load, (data) => {
    const before = failing;
    failing = data?.mirrors.filter(failureOf) ?? [];
    if (before.length || failing.length) changed();
    return null;
  });
  return () => failing.map((it) => notice("bad", h("strong", {}, "Mirror ", link(path`mirrors/${it.name}`, label(it.name)), ": "), `${failureOf(it)}.`));
}

/** @param {Mirror} mirror */
function pauseButton(mirror) {
  const { name, paused } = mirror;
  const [action, verb, text] = paused
    ? ["Resume", "resume", "Copying continues where it stopped."]
    : ["Pause", "pause", "Nothing is copied until you resume it. Records that the source's retention deletes meanwhile are missed."];
  const run = () => send("POST", path`mirrors/${name}/${verb}`).then(() => `The mirror was ${verb}d.`);
  return (paused || isActive(mirror)) && button(action, () => ask(`${action} the mirror ${label(name)}?`, h("p", {}, text), action, run), { "aria-label": `${action} ${name}` });
}

/** @param {Page} page @returns {View} */
export function mirrorsPage(page) {
  /** @type {Column<Mirror>[]} */
  const columns = [
    { title: "Mirror", style: "name", cell: (it) => link(path`mirrors/${it.name}`, label(it.name)) },
    { title: "Source", style: "wide", cell: sourceOf },
    { title: "State", cell: mirrorBadge },
    { title: "Topics", style: "number", cell: (it) => count(it.topics.length) },
    { title: "Lag", style: "number", cell: (it) => lagOf(mirrored(it)) },
    { title: "Behind", style: "number", cell: (it) => duration(mostBehind(it)) },
    { title: "Missed", style: "number", cell: (it) => count(sum(it.topics, (topic) => topic.missed)) },
    { title: "Age of group offsets", style: "number", cell: (it) => duration(it.offsets_age_ms) },
    { title: "Actions", style: "actions", cell: pauseButton },
  ];
  const list = listing(page, {
    name: "Mirrors",
    async load(selection, signal) {
      /** @type {Api["Mirrors"]} */
      const data = await read("mirrors", { signal });
      return { ...selected(data.mirrors, selection, (it) => `${it.name} ${sourceOf(it)}`), data };
    },
    columns: () => columns,
    key: (it) => it.name,
    empty: () =>
      empty("No mirrors yet", "A mirror copies topics and group offsets from Kafka or another Alluvium. Choose New mirror, or run:", h("code", {}, "alluvium mirror create NAME --from HOST:PORT")),
  });
  return { content: list.content, actions: button("New mirror", newMirror, { class: "primary" }) };
}

/** @param {MirrorTopic} topic @param {Mirror} mirror */
function topicBadge(topic, mirror) {
  if (hasLateWrites(topic)) return badge("bad", "Late writes");
  if (topic.state !== "mirroring") return badge(["stopped", "returned"].includes(topic.state) ? "plain" : "warn", capitalized(topic.state));
  if (failedPartitions(topic)) return badge("bad", `${count(failedPartitions(topic))} of ${count(topic.partitions)} failed`);
  if (mirror.paused) return badge("warn", "Paused");
  return topic.problems.length || mirror.source_error !== null ? badge("warn", "Retrying") : badge("good", "Mirroring");
}

/** @param {MirrorTopic} topic */
function details({ state, lag, note, problems }) {
  const worst = ["diverged", "failed", "retrying"].flatMap((severity) => problems.filter((it) => it.severity === severity));
  const lines = [
    ...worst.slice(0, SHOWN_PROBLEMS).map((it) => `Partition ${it.partition} ${it.severity}: ${it.reason}`),
    worst.length > SHOWN_PROBLEMS && `and ${plural(worst.length - SHOWN_PROBLEMS, "more partition")}`,
    state === "stopped" && lag !== null && lag > 0 && `The source has ${plural(lag, "offset")} more. Is a producer still writing there?`,
    note && capitalized(note),
  ];
  return lines.some(Boolean) ? lines.map((it) => it && h("div", {}, printable(it))) : NONE;
}

/** @param {Mirror} mirror */
function summary(mirror) {
  const skipped = Object.entries(mirror.skipped);
  const actions = [
    pauseButton(mirror),
    isActive(mirror) && [button("Promote", () => promote(mirror.name)), button("Fail over", () => failOver(mirror.name))],
    !mirrored(mirror).length && button("Delete mirror", () => deleteMirror(mirror), { class: "destructive" }),
  ];
  const uncopied = [...(mirror.uncopied_groups ?? []).map((it) => it.reason), ...(mirror.definition_problems ?? [])];
  return [
    figures({
      State: mirrorBadge(mirror),
      Lag: lagOf(mirrored(mirror)),
      Behind: duration(mostBehind(mirror)),
      Groups: count(mirror.groups),
      "Age of group offsets": duration(mirror.offsets_age_ms),
    }),
    h("p", {}, `The source is ${sourceOf(mirror)}, cluster ${label(mirror.source_cluster_id)}. `, !mirror.adds_topics && "Its new topics are not copied."),
    h("div", { class: "buttons" }, actions),
    mirror.source_error !== null && isActive(mirror) && !mirror.paused && notice("bad", h("strong", {}, "The source is unavailable: "), printable(mirror.source_error)),
    mirror.offsets_problem !== null && notice("warn", h("strong", {}, "Group offsets: "), printable(mirror.offsets_problem)),
    uncopied.slice(0, SHOWN_PROBLEMS).map((reason) => notice("bad", capitalized(printable(reason)))),
    uncopied.length > SHOWN_PROBLEMS && notice("bad", `${count(uncopied.length - SHOWN_PROBLEMS)} more groups or definitions are not being copied.`),
    skipped.slice(0, SHOWN_PROBLEMS).map(([topic, reason]) => notice("bad", h("strong", {}, `Topic ${label(topic)} is skipped: `), printable(reason))),
    skipped.length > SHOWN_PROBLEMS && notice("bad", `${count(skipped.length)} topics are skipped. To list them, run `, h("code", {}, `alluvium mirror status ${label(mirror.name)}`), "."),
  ];
}

/** @type {Record<string, (topic: MirrorTopic) => number>} */
const ORDERS = {
  state: (it) => -it.problems.length,
  lag: (it) => it.lag ?? Number.MAX_SAFE_INTEGER,
  behind: (it) => it.behind_ms ?? (it.state === "stopped" ? 0 : Number.MAX_SAFE_INTEGER),
  missed: (it) => it.missed,
};

/** @param {Mirror} mirror @returns {Column<MirrorTopic>[]} */
const topicColumns = (mirror) => [
  { title: "Topic", style: "name", cell: (it) => link(path`topics/${it.name}`, label(it.name)) },
  { title: "State", sort: "state", cell: (it) => topicBadge(it, mirror) },
  { title: "Partitions", style: "number minor", cell: (it) => count(it.partitions) },
  { title: "Lag", style: "number", sort: "lag", cell: (it) => (it.state.startsWith("return") ? NONE : lagOf([it])) },
  { title: "Behind", style: "number", sort: "behind", cell: (it) => duration(it.behind_ms) },
  { title: "Missed", style: "number", sort: "missed", cell: (it) => count(it.missed) },
  { title: "Details", style: "wide", cell: details },
];

/** @param {Page} page @returns {View} */
export function mirrorPage(page) {
  const list = listing(page, {
    name: "Topics",
    sort: "state",
    async load(selection, signal) {
      /** @type {Mirror} */
      const data = await read(path`mirrors/${page.name}`, { signal });
      return { ...selected(data.topics, selection, (it) => it.name, ORDERS), data };
    },
    columns: topicColumns,
    key: (it) => it.name,
    above: summary,
    empty: () => empty("No topics", "The mirror has not created a topic yet."),
  });
  return { content: list.content };
}
