// The dialog that moves a group's or queue's offsets, after showing what that replays or skips.

import { read, send } from "./api.js";
import { askWithPreview, choice, field, row } from "./dialog.js";
import { h, notice, path, span } from "./dom.js";
import { count, label, plural, position, POSITION_HELP, sum } from "./format.js";
import { lossNotices } from "./losses.js";
import { table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @typedef {{ partition: number, from: number | null, to: number }} Jump */

/** @param {Jump} jump */
function effect({ from, to }) {
  if (from === null || from === to) return span("faint", from === null ? "first offset" : "no change");
  return from > to ? `replay ${count(from - to)}` : span("warn", `skip ${count(to - from)}`);
}

/** @type {Column<Jump>[]} */
const COLUMNS = [
  { title: "Partition", cell: (it) => String(it.partition) },
  { title: "Current offset", style: "number", cell: (it) => count(it.from) },
  { title: "New offset", style: "number", cell: (it) => count(it.to) },
  { title: "Effect", style: "number", cell: effect },
];

/** @param {string} name @param {string[]} topics The topics in which the group has offsets. */
export function seek(name, topics) {
  const content = [
    row(topics.length ? choice("Topic", "topic", topics) : field("Topic", "topic", { required: true }), field("Partition", "partition", { type: "number", min: 0, placeholder: "all" })),
    field("Seek to", "to", { required: true }, POSITION_HELP),
  ];
  askWithPreview(`Seek ${label(name)}`, content, async ({ topic, partition, to }) => {
    const body = { topic, to: position(to), partition: partition ? Number(partition) : null };
    /** @type {{ to: string, topic_id: string, members: number, partitions: Jump[] }} */
    const preview = await read(path`groups/${name}/seek/preview`, { method: "POST", body });
    const [replayed, skipped] = [1, -1].map((sign) => sum(preview.partitions, ({ from, to }) => Math.max(0, sign * ((from ?? to) - to))));
    const outcome = [replayed > 0 && `replays ${plural(replayed, "record")}`, skipped > 0 && `skips ${plural(skipped, "record")}`].filter(Boolean).join(" and ");
    const offsets = Object.fromEntries(preview.partitions.map((jump) => [jump.partition, jump.to]));
    // Only the broker knows what a partition without an offset would skip.
    const losses = await lossNotices([{ seek: { group: name, topic, offsets } }]);
    const otherwise = losses.length ? "skips records" : "neither replays nor skips records";
    return {
      content: [
        notice(skipped ? "warn" : "plain", h("strong", {}, `This ${outcome || otherwise}.`), skipped > 0 && " Skipped records are never delivered to this group."),
        losses,
        table("Preview", COLUMNS, preview.partitions.slice(0, 100)),
        preview.members > 0 && notice("warn", `Stop the group's ${plural(preview.members, "member")} first, and then preview again. A running member would overwrite the new offsets.`),
      ],
      action: preview.members ? undefined : `Reset offsets of ${label(name)}`,
      run: () => send("POST", path`groups/${name}/seek`, { topic, to: preview.to, topic_id: preview.topic_id }).then(() => `The offsets of ${label(name)} were reset.`),
    };
  });
}
