// AMQP's exchanges, and the bindings of one.

import { read } from "./api.js";
import { empty, h, link, path, search } from "./dom.js";
import { count, label, printable, rate } from "./format.js";
import { listing, selected } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Binding, Exchange, Page, View } from "./types.js" */

/** @param {AbortSignal} signal @returns {Promise<Exchange[]>} */
const readExchanges = async (signal) => /** @type {Api["Exchanges"]} */ (await read("exchanges", { signal })).exchanges;

/** @param {string} vhost @param {string} name */
const exchangeLink = (vhost, name) => (name ? link(`${path`exchanges/${name}`}${search({ vhost })}`, label(name)) : "(default)");

/** @param {Record<string, string>} values */
const pairs = (values) => printable(Object.entries(values).map(([name, value]) => `${name}=${value}`).join(", "));

/** @param {Page} page @returns {View} */
export function exchangesPage(page) {
  /** @type {Column<Exchange>[]} */
  const columns = [
    { title: "Exchange", style: "name", cell: (it) => exchangeLink(it.vhost, it.name) },
    { title: "Virtual host", cell: (it) => label(it.vhost) },
    { title: "Type", cell: (it) => it.type },
    { title: "Arguments", style: "wide clipped", cell: (it) => pairs(it.arguments) },
    { title: "Bindings", style: "number", sort: "bindings", cell: (it) => count(it.bindings.length) },
    { title: "Published", style: "number", sort: "rate", cell: (it) => rate(it.rate) },
  ];
  const orders = { bindings: (/** @type {Exchange} */ it) => it.bindings.length, rate: (/** @type {Exchange} */ it) => it.rate };
  const list = listing(page, {
    name: "Exchanges",
    load: async (selection, signal) => ({ ...selected(await readExchanges(signal), selection, (it) => it.name, orders), data: null }),
    columns: () => columns,
    key: (it) => JSON.stringify([it.vhost, it.name]),
    empty: () => empty("No exchanges yet", "An exchange appears when an AMQP client declares it. Such clients connect to the address in the setting", h("code", {}, "amqp.listen")),
  });
  return { content: list.content };
}

/** @param {Page} page @returns {View} */
export function exchangePage(page) {
  const vhost = page.query.vhost ?? "/";
  /** @type {Column<Binding>[]} */
  const columns = [
    { title: "Destination", style: "name", cell: (it) => (it.topic === null ? exchangeLink(vhost, it.destination) : link(path`queues/${it.topic}`, label(it.destination))) },
    { title: "Type", cell: (it) => it.destination_type },
    { title: "Routing key", cell: (it) => h("code", {}, label(it.routing_key)) },
    { title: "Arguments", style: "wide clipped", cell: (it) => pairs(it.arguments) },
    { title: "Routed", style: "number", sort: "rate", cell: (it) => rate(it.rate) },
  ];
  const list = listing(page, {
    name: "Bindings",
    load: async (selection, signal) => {
      const bindings = (await readExchanges(signal)).find((it) => it.vhost === vhost && it.name === page.name)?.bindings ?? [];
      return { ...selected(bindings, selection, (it) => `${it.destination} ${it.routing_key}`, { rate: (/** @type {Binding} */ it) => it.rate }), data: null };
    },
    columns: () => columns,
    key: (it) => JSON.stringify(it),
    empty: () => empty("No bindings", "The exchange routes to nothing, or does not exist."),
  });
  return { content: list.content };
}
