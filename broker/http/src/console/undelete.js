// What the bucket keeps of deleted topics and records, and the dialog that brings it back.

import { read, send } from "./api.js";
import { ask, choice, dialog, field, whenLoaded } from "./dialog.js";
import { notice, path } from "./dom.js";
import { dateTime, size } from "./format.js";
import { go } from "./route.js";

/** @import { Api } from "./types.js" */

/** @typedef {Api["DeletedTopic"]} Deleted */

/** @param {Deleted} deleted */
function summary({ name, kind, deleted_ms: deleted, bytes, expires_ms: expires, incomplete, has_all_groups: hasGroups }) {
  const subject = kind === "records" ? `Removed records of ${name}` : name;
  const what = `${subject}${deleted == null ? "" : `, deleted ${dateTime(deleted)}`}, ${bytes == null ? "size unknown" : size(bytes)}`;
  return `${what}, until ${dateTime(expires)}${incomplete.length || !hasGroups ? ", incomplete" : ""}`;
}

/** @param {string} id @param {string} name Empty for the old name. */
async function undelete(id, name) {
  /** @type {Api["Undeletion"]} */
  let progress = { id, name, done: false, missing_dead_letter_topic: null };
  while (!progress.done) progress = await send("POST", path`deleted-topics/${progress.id}/undelete`, { name: name || null });
  go(path`topics/${progress.name}`);
  const missing = progress.missing_dead_letter_topic;
  return `Topic ${progress.name} was undeleted.${missing ? ` Its dead-letter topic ${missing} is missing.` : ""}`;
}

export function undeleteTopic() {
  const title = "Undelete a topic";
  whenLoaded(title, /** @type {Promise<Api["DeletedTopics"]>} */ (read("deleted-topics")), ({ deleted }) => {
    // The first choice is preselected, so it is the latest deletion.
    const latestFirst = deleted.toSorted((one, other) => (other.deleted_ms ?? 0) - (one.deleted_ms ?? 0));
    const choices = latestFirst.filter(({ kind }) => kind === "topic" || kind === "records").map((entry) => [entry.id, summary(entry)]);
    if (!choices.length) return void dialog(title, notice("plain", "Nothing can be undeleted. Only a bucket keeps deleted topics."));

    const content = [
      choice("Deleted topic", "deleted", Object.fromEntries(choices)),
      field("New name", "topic", { placeholder: "the old name" }, "Removed records return as another topic."),
    ];
    ask(title, content, "Undelete", (values) => undelete(values.deleted, values.topic.trim()));
  });
}
