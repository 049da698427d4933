// The list of topics, and the dialog that creates one.

import { read, send } from "./api.js";
import { sparkline } from "./chart.js";
import { ask, checkbox, choice, field, row, textField } from "./dialog.js";
import { badge, button, empty, h, link, path, search, span } from "./dom.js";
import { count, NONE, rate, settingValue, size } from "./format.js";
import { understand } from "./grammar.js";
import { go } from "./route.js";
import { listing } from "./table.js";
import { undeleteTopic } from "./undelete.js";

/** @import { Column } from "./table.js" */
/** @import { History, Page, Topic, Topics, View } from "./types.js" */

/** @param {Topic} topic */
export function retention({ retention_ms: ms, compacted, keeps_unfinished: waits }) {
  if (ms === null) return NONE;
  const age = settingValue("retention.ms", String(ms)) + (waits && ms >= 0 ? ", if finished" : "");
  return compacted ? (ms < 0 ? "compacted" : `compacted, ${age}`) : age;
}

/** @param {Topic} topic */
export const condition = ({ offline, under_replicated: behind }) =>
  offline ? badge("bad", `${count(offline)} offline`) : behind > 0 && badge("warn", `${count(behind)} under-replicated`);

/** Marks a topic that rejects writes because of a mirror. @param {Topic} topic */
const mirrorMark = ({ mirror_state: state }) => state && badge("plain", state === "mirroring" ? "mirrored" : state);

/** The size on one replica, and below it the size in the bucket. @param {Topic} topic */
const sizes = ({ bytes, remote_bytes: remote }) => [size(bytes), Boolean(remote) && h("small", { class: "description" }, `${size(remote)} in the bucket`)];

/** @param {History} history @returns {Record<string, Column<Topic>>} */
export function topicColumns(history) {
  const trend = (/** @type {Topic} */ { name }) => sparkline(history, history.topics.find((it) => it.name === name)?.records_in);
  return {
    name: { title: "Topic", style: "name", sort: "name", cell: (it) => [link(path`topics/${it.name}`, it.name), mirrorMark(it), it.offline > 0 && condition(it)] },
    trend: { title: "Trend", style: "minor", cell: trend },
    into: { title: "In", style: "number", sort: "records_in", cell: (it) => rate(it.rates.records_in) },
    out: { title: "Out", style: "number minor", sort: "records_out", cell: (it) => rate(it.rates.records_out) },
    bytes: { title: "Size", style: "number", sort: "bytes", cell: sizes },
    records: { title: "Records", style: "number", sort: "records", cell: (it) => count(it.records) },
    partitions: { title: "Partitions", style: "number", sort: "partitions", cell: (it) => count(it.partitions) },
    replicas: { title: "Replicas", style: "number", sort: "replicas", cell: (it) => span("inline", !it.offline && condition(it), count(it.replicas)) },
    retention: { title: "Retention", style: "number", sort: "retention", cell: retention },
  };
}

/** Parses lines of `NAME=VALUE`. @param {string} text */
function parseSettings(text) {
  return text.split("\n").filter((line) => line.trim()).map((line) => {
    const [, name, value] = /^\s*([^=\s]+)\s*=(.*)$/.exec(line) ?? [];
    if (!name) throw new Error(`Write each setting as NAME=VALUE, not as '${line}'.`);
    return [name, value.trim()];
  });
}

export function newTopic() {
  const number = { type: "number", min: 1, placeholder: "default" };
  const content = [
    field("Name", "topic", { required: true }),
    row(field("Partitions", "partitions", number), field("Replication factor", "replicas", number)),
    row(
      field("Retention", "retention", { placeholder: "default" }, "Such as 7d, 12h or unlimited"),
      choice("Cleanup policy", "policy", { "": "default", delete: "delete", compact: "compact", "compact,delete": "compact and delete" }),
    ),
    textField("Other settings", "settings", "", { placeholder: "max.message.bytes=2MiB" }, "One NAME=VALUE per line"),
  ];
  ask("New topic", content, "Create", async (it) => {
    const retentionMs = it.retention.trim() && String((await understand("retention", it.retention)).value);
    const given = [["retention.ms", retentionMs], ["cleanup.policy", it.policy]].filter(([, value]) => value);
    const [name, settings] = [it.topic.trim(), Object.fromEntries([...given, ...parseSettings(it.settings)])];
    await send("POST", "topics", { name, partitions: Number(it.partitions) || null, replicas: Number(it.replicas) || null, settings });
    go(path`topics/${name}`);
    return `Topic ${name} was created.`;
  });
}

/** @param {Page} page @returns {View} */
export function topicsPage(page) {
  /** @type {(event: { target: HTMLInputElement }) => void} */
  const change = ({ target }) => list.select({ internal: target.checked ? "1" : "" });
  const list = listing(page, {
    name: "Topics",
    sort: "name",
    async load(selection, signal) {
      /** @type {[Topics, History]} */
      const [{ topics, total }, history] = await Promise.all([
        read(`stats/topics${search({ ...selection, internal: Boolean(page.query.internal) })}`, { signal }),
        read("history?limit=32", { signal }),
      ]);
      return { items: topics, total, data: history };
    },
    columns: (history) => Object.values(topicColumns(history)),
    key: (it) => it.name,
    empty: () => empty("No topics yet", "Choose New topic, or produce to a new name:", h("code", {}, "alluvium produce greetings hello")),
    controls: checkbox("Show internal topics", { checked: Boolean(page.query.internal), change }),
  });
  return { content: list.content, actions: [button("Undelete", undeleteTopic), button("New topic", newTopic, { class: "primary" })] };
}
