// The dialogs that create, purge and delete a queue.

import { read, send } from "./api.js";
import { ask, choice, field, row, whenLoaded } from "./dialog.js";
import { h, path } from "./dom.js";
import { and, groupLabel, label, plural } from "./format.js";
import { confirmLoss } from "./losses.js";
import { kindName, readQueue } from "./queue.js";
import { go } from "./route.js";

/** @import { Api, Group, Queue } from "./types.js" */

export function createQueue() {
  const kinds = Object.fromEntries(["named", "jobs", "amqp", "sqs"].map((it) => [it, kindName(it)]));
  const placeholder = "default";
  const content = [
    row(field("Name", "queue", { required: true }), choice("Kind", "kind", kinds)),
    row(
      field("Attempts", "attempts", { type: "number", min: 0, max: 32767, placeholder }, "0 for no limit"),
      field("Lock", "lock", { placeholder }, "Such as 30s or 1h30m"),
      field("Retry backoff", "backoff", { placeholder }, "Doubles per attempt")),
    row(field("Time to live", "ttl", { placeholder }), field("Partitions", "partitions", { type: "number", min: 1, placeholder: 1 }), choice("Order", "order", { "": "default", key: "by key" })),
    choice("Dead-letter topic", "dead", { "": "default: none for AMQP and SQS", yes: "create one", no: "none" }),
  ];
  ask("Create queue", content, "Create", async (it) => {
    const name = it.queue.trim();
    if (!name) throw new Error("A queue needs a name.");
    // The request would change the settings of an existing queue.
    if (await read(path`groups/${name}`).catch(() => null)) throw new Error(`A queue or group named ${label(name)} exists already.`);
    if (await read(path`topics/${name}`).catch(() => null)) {
      throw new Error(`A topic named ${label(name)} exists already. To consume it as a queue, run "alluvium queue create".`);
    }
    const given = (/** @type {string[]} */ names, /** @type {(text: string) => unknown} */ parse) =>
      Object.fromEntries(names.filter((key) => it[key].trim()).map((key) => [key, parse(it[key].trim())]));
    await send("PUT", path`queues/${name}`, {
      ...(["amqp", "sqs"].includes(it.kind) ? { protocol: it.kind } : { jobs: it.kind === "jobs" }),
      ...given(["attempts", "partitions"], Number),
      ...given(["lock", "backoff", "ttl", "order"], String),
      ...(it.dead ? { dead_letters: it.dead === "yes" } : {}),
    });
    go(path`queues/${name}`);
    return `The queue ${label(name)} was created.`;
  });
}

/** Purges in short requests, so that a long backlog causes no timeout. @param {string} name @param {string} shown @param {string[]} topics */
async function purge(name, shown, topics) {
  let total = 0;
  for (const topic of topics) {
    for (let cursor = "start"; cursor; ) {
      /** @type {Api["Purged"]} */
      const { purged, next } = await send("POST", path`queues/${name}/purge?topic=${topic}&cursor=${cursor}`);
      total += purged;
      cursor = next ?? "";
    }
  }
  return `${plural(total, "record")} purged from ${shown}.`;
}

/** @param {string} name */
export function purgeQueue(name) {
  /** @type {Promise<[Group, Queue | null]>} */
  const described = Promise.all([read(path`groups/${name}`), readQueue(name).catch(() => null)]);
  whenLoaded("Purge queue", described, ([{ partitions, counts }, queue]) => {
    const shown = groupLabel(queue ?? { name });
    const topics = partitions.length ? [...new Set(partitions.map((it) => it.topic))] : [name];
    const waiting = counts ? `, currently ${plural(counts.ready + counts.delayed, "record")}` : "";
    const text = `This drops what waits for this queue in ${and(topics.map(label))}${waiting}. In a job queue, it cancels the pending jobs. Records in flight and other groups are not affected.`;
    const purges = topics.map((topic) => ({ purge: { group: name, topic } }));
    confirmLoss(purges, `Purge queue ${shown}?`, queue?.amqp?.name ?? name, text, "Purge queue", () => purge(name, shown, topics));
  });
}

/** @param {number} number */
const topicNoun = (number) => (number === 1 ? "the topic" : "the topics");

/** @param {Queue} queue */
function consequences({ owned_topics: topics, counts, bindings, consumers }) {
  const unfinished = counts ? counts.ready + counts.in_flight + counts.delayed : 0;
  return [
    `This deletes the queue with ${and(["its progress", "its settings", ...(bindings.length ? [plural(bindings.length, "binding")] : [])])}. `,
    topics.length
      ? h("strong", {}, `It also deletes ${topicNoun(topics.length)} ${and(topics)}, with all records.`)
      : "No topic is deleted, so a new queue of this name may deliver finished records again.",
    (unfinished > 0 || consumers.length > 0) && ` The queue has ${plural(unfinished, "unfinished record")} and ${plural(consumers.length, "consumer")}.`,
  ];
}

/** @param {string} name */
export const deleteQueue = (name) => whenLoaded("Delete queue", readQueue(name), (queue) => {
  const shown = groupLabel(queue);
  return confirmLoss([{ delete_queue: { queue: name } }], `Delete queue ${shown}?`, queue.amqp?.name ?? name, consequences(queue), "Delete queue", async () => {
    /** @type {Api["DeletedQueue"]} */
    const { deleted_topics: topics } = await send("DELETE", path`queues/${name}`);
    go("queues");
    return `The queue ${shown} was deleted${topics.length ? `, with ${topicNoun(topics.length)} ${and(topics)}` : ""}.`;
  });
});
