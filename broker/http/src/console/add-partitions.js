// The dialog that adds partitions to a topic, and lets its groups read them from their start.

import { read, send } from "./api.js";
import { ask, checkbox, field, whenLoaded } from "./dialog.js";
import { h, notice, path, search } from "./dom.js";
import { count, label } from "./format.js";
import { messageOf } from "./live.js";

/** @import { Api, Groups } from "./types.js" */
/** @typedef {{ names: string[], unchecked: number }} Exposed */

const FROM_START = "offsets.new.partitions.from.start";
const CHECKED_GROUPS = 30;

/** False also if the user may not see the setting. @param {string} group */
async function lacksSetting(group) {
  /** @type {Api["Settings"]} */
  const { settings } = await read(path`groups/${group}/settings`).catch(() => ({ settings: [] }));
  return settings.some(({ name, value }) => name === FROM_START && value === "false");
}

/** The topic's consumer groups that may skip the first records of a new partition. @param {string} topic @returns {Promise<Exposed>} */
async function exposedGroups(topic) {
  /** @type {Groups} */
  const { groups, total } = await read(`stats/groups${search({ topic, queues: "false", limit: CHECKED_GROUPS })}`);
  const lacking = await Promise.all(groups.map(({ name }) => lacksSetting(name)));
  return { names: groups.filter((_, at) => lacking[at]).map(({ name }) => name), unchecked: total - groups.length };
}

/** @param {Exposed} exposed */
const groupChoices = ({ names, unchecked }) => [
  names.length > 0 && h("fieldset", {},
    h("legend", {}, "Groups that should read new partitions from their start"),
    h("p", { class: "faint" }, `With auto.offset.reset=latest, a group skips what is written to a partition before it notices that partition. This sets ${FROM_START}, for all topics of the group.`),
    names.map((name, at) => checkbox(label(name), { name: `group-${at}` }))),
  unchecked > 0 && h("p", { class: "faint" }, `The topic has ${count(unchecked)} more groups. The broker setting group.${FROM_START} applies to all of them.`),
];

/** @param {string} topic */
export function addPartitions(topic) {
  const title = `Add partitions to ${topic}`;
  whenLoaded(title, exposedGroups(topic), (exposed) => {
    const content = [
      field("Total number of partitions", "count", { type: "number", min: 2, required: true }),
      notice("warn", "Partitions cannot be removed again. Keys may map to other partitions from now on, which changes their order."),
      groupChoices(exposed),
    ];
    ask(title, content, "Add partitions", async (values) => {
      const [to, total] = [path`topics/${topic}/partitions`, Number(values.count)];
      await read(to, { method: "POST", body: { count: total, preview: true } });

      // The setting must be in place before a consumer can notice the partitions.
      for (const group of exposed.names.filter((_, at) => values[`group-${at}`])) {
        await send("PATCH", path`groups/${group}/settings`, { [FROM_START]: true }).catch((error) => {
          throw new Error(`No partitions were added, because group ${label(group)} could not be changed. ${messageOf(error)}`);
        });
      }

      await send("POST", to, { count: total });
      return `Topic ${topic} has ${values.count} partitions.`;
    });
  });
}
