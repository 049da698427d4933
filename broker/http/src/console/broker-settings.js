// The Settings tab of the Brokers page.

import { cluster, read, send } from "./api.js";
import { ask, checkbox, choice, field, options } from "./dialog.js";
import { badge, button, empty, h, link, span, update } from "./dom.js";
import { settingValue } from "./format.js";
import { plainSetting } from "./grammar.js";
import { runUnlessLossy } from "./losses.js";
import { byRelevance, SETTING_COLUMNS, unitsOf } from "./settings.js";
import { listing, selected } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Page, Setting, View } from "./types.js" */

/** @param {number} broker @param {Setting} setting */
function sourceOf(broker, { source, set }) {
  if (set) return badge("good", source === "broker" ? `Set for broker ${broker}` : "Set for all brokers");
  return span("faint", source === "static" ? "Configuration" : "Default");
}

/** @param {number[]} brokers Those to which a value for all brokers does not apply. */
function exceptionOf(brokers) {
  if (!brokers.length) return "";
  return brokers.length === 1 ? ` Broker ${brokers[0]} keeps its own value.` : ` Brokers ${brokers.join(", ")} keep their own values.`;
}

/** @param {number} broker @param {Setting} setting */
function edit(broker, { name, value, meaning, source }) {
  const hasOwn = source === "broker";
  const content = [
    h("p", {}, meaning),
    field("Value", "value", { value: settingValue(name, value) }, `${unitsOf(name)}Leave it empty to remove the value that was set.`),
    choice("Apply to", "scope", { all: "All brokers", one: `Only broker ${broker}` }, hasOwn ? "one" : "all"),
  ];
  const element = ask(`Change ${name}`, content, "Save", async (values) => {
    const next = values.value === '""' ? "" : (await plainSetting(name, values.value)) || null;
    const settings = { [name]: next };
    const node = values.scope === "one" ? broker : null;
    const scope = node === null ? "all brokers" : `broker ${node}`;

    const question = next === null ? `Reset ${name} for ${scope}?` : `Set ${name} to ${settingValue(name, next)} for ${scope}?`;
    return runUnlessLossy([{ broker_settings: { node, settings } }], question, "Save anyway", async () => {
      /** @type {Api["ClusterSettings"] | null} */
      const changed = await send("PATCH", node === null ? "cluster/settings" : `brokers/${node}/settings`, settings);
      const exception = exceptionOf(changed?.overrides?.[name] ?? []);
      return `${name} was ${next === null ? "reset" : "changed"} for ${scope}.${exception}`;
    });
  });
  element.querySelector("input")?.select();
}

/** @param {number} broker @param {Setting} setting */
function actionOf(broker, setting) {
  if (setting.read_only) return span("faint", "Needs a restart");
  // The buttons there check whether the cluster can do without the broker.
  if (setting.name === "node.state") return link("brokers/status", "See Status");
  return button("Edit", () => edit(broker, setting), { "aria-label": `Edit ${setting.name}` });
}

/** @param {number} broker @returns {Column<Setting>[]} */
const columnsOf = (broker) => [
  ...SETTING_COLUMNS,
  { title: "Source", cell: (setting) => sourceOf(broker, setting) },
  { title: "Actions", style: "actions", cell: (setting) => actionOf(broker, setting) },
];

/** @param {Page} page @returns {View} */
export function brokerSettingsView(page) {
  /** @type {(event: { target: HTMLSelectElement }) => void} */
  const chooseBroker = ({ target }) => list.select({ broker: target.value });
  /** @type {(event: { target: HTMLInputElement }) => void} */
  const toggleAll = ({ target }) => list.select({ all: target.checked ? "1" : "" });
  const brokerChoice = h("select", { "aria-label": "Broker", change: chooseBroker });

  const list = listing(page, {
    name: "Settings",
    async load(selection, signal) {
      const { brokers } = await cluster();
      const broker = Number(page.query.broker || (brokers.find(({ alive }) => alive) ?? brokers[0]).id);
      update(brokerChoice, options(Object.fromEntries(brokers.map(({ id }) => [id, `Broker ${id}`])), String(broker)));

      /** @type {Api["Settings"]} */
      const { settings } = await read(`brokers/${broker}/settings`, { signal });
      // Somebody who searches for a setting wants to find it, even if it needs a restart.
      const shown = settings.filter((setting) => !setting.read_only || page.query.all || selection.filter);
      return { ...selected(shown.sort(byRelevance), selection, (setting) => setting.name), data: broker };
    },
    columns: columnsOf,
    key: (setting) => setting.name,
    empty: () => empty("No settings"),
    controls: [brokerChoice, checkbox("Show settings that need a restart", { checked: Boolean(page.query.all), change: toggleAll })],
  });
  return { content: list.content };
}
