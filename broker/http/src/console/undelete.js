// What the bucket keeps of deleted topics and records, and the dialog that brings it back.

import { read, send } from "./api.js";
import { ask, choice, dialog, field, whenLoaded } from "./dialog.js";
import { notice, path } from "./dom.js";
import { dateTime } from "./format.js";
import { go } from "./route.js";

/** @import { Api } from "./types.js" */

/** @typedef {Api["DeletedTopic"]} Deleted */

/** @param {Deleted} deleted */
function summary({ name, kind, expires_ms: expires, incomplete, has_all_groups: hasGroups }) {
  const what = kind === "records" ? `Removed records of ${name}` : name;
  return `${what}, until ${dateTime(expires)}${incomplete.length || !hasGroups ? ", incomplete" : ""}`;
}

/** @param {string} id @param {string} name Empty for the old name. */
async function undelete(id, name) {
  /** @type {Api["Undeletion"]} */
  let progress = { id, name, done: false };
  while (!progress.done) progress = await send("POST", path`deleted-topics/${progress.id}/undelete`, { name: name || null });
  go(path`topics/${progress.name}`);
  return `Topic ${progress.name} was undeleted.`;
}

export function undeleteTopic() {
  const title = "Undelete a topic";
  whenLoaded(title, /** @type {Promise<Api["DeletedTopics"]>} */ (read("deleted-topics")), ({ deleted }) => {
    const choices = deleted.filter(({ kind }) => kind === "topic" || kind === "records").map((entry) => [entry.id, summary(entry)]);
    if (!choices.length) return void dialog(title, notice("plain", "Nothing can be undeleted. Only a bucket keeps deleted topics."));

    const content = [
      choice("Deleted topic", "deleted", Object.fromEntries(choices)),
      field("New name", "topic", { placeholder: "the old name" }, "Removed records return as another topic."),
    ];
    ask(title, content, "Undelete", (values) => undelete(values.deleted, values.topic.trim()));
  });
}
