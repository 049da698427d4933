// The Settings tab of a topic, group or queue.

import { read, send } from "./api.js";
import { ask, field } from "./dialog.js";
import { badge, button, empty, h, span } from "./dom.js";
import { parseSetting, printable, settingValue } from "./format.js";
import { listing, selected } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Page, Setting } from "./types.js" */

/** @param {string} resource @param {Setting} setting */
function edit(resource, { name, value, meaning }) {
  const units = name.endsWith(".ms") ? "Milliseconds, or a duration such as 30s or 7d. " : name.endsWith(".bytes") ? "Bytes, or a size such as 2 GiB. " : "";
  const content = [h("p", {}, meaning), field("Value", "value", { value: settingValue(name, value) }, `${units}Leave it empty to restore the default.`)];
  const element = ask(`Change ${name}`, content, "Save", async (it) => {
    await send("PATCH", `${resource}/settings`, { [name]: parseSetting(name, it.value) || null });
    return `${name} was ${it.value.trim() ? "changed" : "reset to its default"}.`;
  });
  element.querySelector("input")?.select();
}

/** @param {Page} page @param {string} resource @param {(setting: Setting) => boolean} [applies] */
export function settingsList(page, resource, applies = () => true) {
  /** @param {Setting} setting */
  const valueOf = ({ name, value, set }) => (value ? h(set ? "strong" : "span", { title: value }, printable(settingValue(name, value))) : span("faint", "not set"));
  /** @type {Column<Setting>[]} */
  const columns = [
    { title: "Setting", style: "wide", cell: (it) => [h("code", {}, it.name), h("small", { class: "description" }, it.meaning)] },
    { title: "Value", cell: valueOf },
    { title: "Source", cell: (it) => (it.set ? badge("good", "Changed") : span("faint", "Default")) },
    { title: "Actions", style: "actions", cell: (it) => button("Edit", () => edit(resource, it), { "aria-label": `Edit ${it.name}` }) },
  ];
  return listing(page, {
    name: "Settings",
    async load(selection, signal) {
      /** @type {{ settings: Setting[] }} */
      const { settings } = await read(`${resource}/settings`, { signal });
      const all = settings.filter(applies).sort((a, b) => Number(b.set) - Number(a.set) || a.name.localeCompare(b.name));
      return { ...selected(all, selection, (it) => it.name), data: null };
    },
    columns: () => columns,
    key: (it) => it.name,
    empty: () => empty("No settings"),
  }).content;
}
