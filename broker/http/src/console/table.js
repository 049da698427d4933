// Tables, and lists whose filter, order and length are kept in the URL.

import { button, empty, h, span } from "./dom.js";
import { count } from "./format.js";
import { live } from "./live.js";
import { remember } from "./route.js";

/** @import { Child, Page } from "./types.js" */

/**
 * @template T
 * @typedef {object} Column
 * @property {string} title
 * @property {(item: T) => Child} cell
 * @property {string} [style] `number` aligns right, `wide` takes the spare width, `minor` is left out on a phone, and `actions` has no visible title.
 * @property {string} [sort] The column's name in the URL and the API, if it is sortable.
 */
/** @typedef {{ sort: string, descending: boolean, change?: (sort: string, descending: boolean) => void }} Order */

export const PAGE_ROWS = 50;

/** @template T @param {Column<T>} column @param {Order} [order] */
function heading({ title, style, sort }, order) {
  const isCurrent = sort !== undefined && order?.sort === sort;
  const change = () => sort && order?.change?.(sort, isCurrent ? !order.descending : Boolean(style?.includes("number")));
  const text = style === "actions" ? span("hidden", title) : sort && order?.change ? button(title, change) : title;
  return h("th", { scope: "col", class: style, "aria-sort": isCurrent && (order.descending ? "descending" : "ascending") }, text);
}

/**
 * @template T @param {string} name @param {(Column<T> | false)[]} all @param {T[]} items
 * @param {{ key?: (item: T) => string, order?: Order, style?: (item: T) => string }} [options]
 */
export function table(name, all, items, { key, order, style } = {}) {
  const columns = all.filter((it) => it !== false);
  // A cell cannot limit its own width, so a name gets a block that can.
  const cell = (/** @type {Column<T>} */ column, /** @type {T} */ item) =>
    h("td", { class: column.style, "data-label": column.title }, column.style === "name" ? h("div", {}, column.cell(item)) : column.cell(item));
  const row = (/** @type {T} */ item) => h("tr", { "data-key": key && `row ${key(item)}`, class: style?.(item) }, columns.map((column) => cell(column, item)));
  const head = h("thead", {}, h("tr", {}, columns.map((it) => heading(it, order))));
  return h("div", { class: "table", tabindex: 0, role: "group", "aria-label": name }, h("table", {}, head, h("tbody", {}, items.map(row))));
}

/** @typedef {{ filter: string, sort: string, descending: boolean, limit: number }} Selection */

/**
 * A live table with a filter, sortable columns and a button for more rows.
 * @template T, D
 * @param {Page} page
 * @param {object} list
 * @param {string} list.name
 * @param {string} [list.sort] The default order. A leading minus means descending.
 * @param {(selection: Selection, signal: AbortSignal) => Promise<{ items: T[], total: number, data: D }>} list.load
 * @param {(data: D) => (Column<T> | false)[]} list.columns
 * @param {(item: T) => string} list.key
 * @param {(data: D) => Child} list.empty
 * @param {(data: D) => Child} [list.above]
 * @param {Child} [list.controls]
 */
export function listing(page, list) {
  /** @returns {Selection} */
  const selection = () => {
    const sort = page.query.sort || list.sort || "";
    return { filter: page.query.filter ?? "", sort: sort.replace(/^-/, ""), descending: sort.startsWith("-"), limit: Number(page.query.rows) || PAGE_ROWS };
  };
  /** @param {Record<string, string>} changes */
  const select = (changes) => {
    remember(page, changes);
    void view.refresh();
  };
  const view = live(page.signal, (signal) => list.load(selection(), signal), ({ items, total, data }) => {
    const { filter, limit, ...order } = selection();
    const change = (/** @type {string} */ sort, /** @type {boolean} */ descending) => select({ sort: `${descending ? "-" : ""}${sort}` });
    const more = total > items.length && h("footer", {},
      span("faint", `${count(items.length)} of ${count(total)}`),
      button("Show more", () => select({ rows: String(2 * limit) })));
    const none = filter ? empty("No matches", "Try a shorter filter.") : list.empty(data);
    const rows = items.length ? table(list.name, list.columns(data), items, { key: list.key, order: { ...order, change } }) : none;
    return [list.above?.(data), h("div", { class: "card", "data-key": "rows" }, rows, more)];
  });
  const input = (/** @type {{ target: HTMLInputElement }} */ { target }) => select({ filter: target.value, rows: "" });
  const filter = h("input", { type: "search", "aria-label": "Filter", placeholder: `Filter ${list.name.replace(/^.(?=[a-z])/, (it) => it.toLowerCase())}`, value: page.query.filter, input });
  return { ...view, select, content: [h("div", { class: "toolbar" }, filter, list.controls), view.element] };
}

/**
 * Applies a selection to a list that the API returns whole.
 * @template T @param {T[]} all @param {Selection} selection @param {(item: T) => string} text
 * @param {Record<string, (item: T) => number>} [orders]
 */
export function selected(all, { filter, sort, descending, limit }, text, orders = {}) {
  const matches = all.filter((it) => text(it).toLowerCase().includes(filter.toLowerCase()));
  if (Object.hasOwn(orders, sort)) matches.sort((a, b) => (orders[sort](a) - orders[sort](b)) * (descending ? -1 : 1));
  return { items: matches.slice(0, limit), total: matches.length };
}
