// The Settings tab of a topic, group or queue, and what it shares with that of the brokers.

import { read, send } from "./api.js";
import { ask, field } from "./dialog.js";
import { badge, button, empty, h, span } from "./dom.js";
import { label, printable, settingValue } from "./format.js";
import { plainSetting } from "./grammar.js";
import { runUnlessLossy } from "./losses.js";
import { readQueue, warnings } from "./queue.js";
import { listing, selected } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Page, Queue, Setting } from "./types.js" */

/** The settings of topics and brokers that people change most often, in the order in which they are listed. */
const COMMON = [
  "retention.ms", "retention.bytes", "cleanup.policy", "min.insync.replicas", "max.message.bytes", "compression.type", "local.retention.ms", "local.retention.bytes",
  "log.retention.ms", "log.retention.bytes", "log.cleanup.policy", "message.max.bytes",
];

/** @param {Setting} setting */
const rankOf = ({ name, has_effect: hasEffect }) => (COMMON.includes(name) ? COMMON.indexOf(name) : COMMON.length + Number(hasEffect === false));

/** Changed settings come first, then the common ones. Those without effect come last. @param {Setting} a @param {Setting} b */
export const byRelevance = (a, b) => Number(b.set) - Number(a.set) || rankOf(a) - rankOf(b) || a.name.localeCompare(b.name);

/** @param {string} name */
export const unitsOf = (name) => (name.endsWith(".ms") ? "Milliseconds, or a duration such as 30s or 7d. " : name.endsWith(".bytes") ? "Bytes, or a size such as 2 GiB. " : "");

/** @param {Setting} setting */
const nameOf = ({ name, meaning, has_effect: hasEffect }) =>
  [h("code", {}, name), hasEffect === false && [" ", badge("plain", "No effect")], h("small", { class: "description" }, meaning)];

/** @param {Setting} setting */
function valueOf({ name, value, set, sensitive }) {
  if (!value) return span("faint", sensitive ? "hidden" : "not set");
  return h(set ? "strong" : "span", { title: value }, printable(settingValue(name, value)));
}

/** @type {Column<Setting>[]} */
export const SETTING_COLUMNS = [{ title: "Setting", style: "wide", cell: nameOf }, { title: "Value", style: "name", cell: valueOf }];

/** @param {Setting} setting */
const isDeclared = ({ source }) => source === "amqp" || source === "sqs";

/** @param {Setting} setting */
function sourceOf(setting) {
  const { name, set, source, declared } = setting;
  if (isDeclared(setting)) return badge("plain", `${source?.toUpperCase()} declaration`);
  if (!set) return span("faint", source === "cluster" || source === "broker" || source === "static" ? "Broker setting" : "Default");
  return [badge("good", "Changed"), declared != null && h("small", { class: "description" }, `declared as ${label(settingValue(name, declared))}`)];
}

/** @param {Page} page @param {string} resource @param {Setting} setting */
function edit(page, resource, setting) {
  const { name, value, meaning, declared } = setting;
  const overrides = isDeclared(setting) || declared != null;
  const origin = overrides ? "declared value" : "default";
  const content = [
    h("p", {}, meaning),
    overrides && h("p", {}, "Your value overrides the declared one. Clients can keep declaring the queue as before.", name === "amqp.dead.letter.exchange" && ' Type "" for no exchange.'),
    field("Value", "value", { value: settingValue(name, value) }, `${unitsOf(name)}Leave it empty to restore the ${origin}.`),
  ];
  const element = ask(`Change ${name}`, content, "Save", async (it) => {
    const settings = { [name]: it.value === '""' ? "" : (await plainSetting(name, it.value)) || null };
    const change = page.section === "topics" ? { topic_settings: { topic: page.name, settings } } : { group_settings: { group: page.name, settings } };
    const shown = settings[name] ? settingValue(name, settings[name]) : `its ${origin}`;
    return runUnlessLossy([change], `Set ${name} to ${shown}?`, "Save anyway", async () => {
      await send("PATCH", `${resource}/settings`, settings);
      return `${name} was ${it.value.trim() ? "changed" : `reset to its ${origin}`}.`;
    });
  });
  element.querySelector("input")?.select();
}

/** Adds the source of the value, which only the queue's description has. @param {Setting} setting @param {Queue} [queue] @returns {Setting} */
function withSource(setting, queue) {
  const found = queue?.settings.find((it) => it.name === setting.name);
  return found ? { ...setting, ...found, set: found.source !== "default" } : setting;
}

/** @param {Page} page @param {string} resource @param {(setting: Setting) => boolean} [applies] */
export function settingsList(page, resource, applies = () => true) {
  /** @type {Column<Setting>[]} */
  const columns = [
    ...SETTING_COLUMNS,
    { title: "Source", cell: sourceOf },
    { title: "Actions", style: "actions", cell: (it) => button("Edit", () => edit(page, resource, it), { "aria-label": `Edit ${it.name}` }) },
  ];
  return listing(page, {
    name: "Settings",
    async load(selection, signal) {
      /** @type {[Api["Settings"], Queue | undefined]} */
      const [{ settings }, queue] = await Promise.all([
        read(`${resource}/settings`, { signal }),
        // A share group can be configured before it exists, and while its coordinator is down.
        page.section === "queues" ? readQueue(page.name, signal).catch(() => undefined) : undefined,
      ]);
      const all = settings.filter(applies).map((it) => withSource(it, queue)).sort(byRelevance);
      return { ...selected(all, selection, (it) => it.name), data: queue };
    },
    columns: () => columns,
    key: (it) => it.name,
    above: (queue) => queue !== undefined && warnings(queue),
    empty: () => empty("No settings"),
  }).content;
}
