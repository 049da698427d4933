// Builds and updates elements. Text reaches the page only as text nodes, so no name or record can become markup.

/** @import { Child } from "./types.js" */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: any) => unknown)>} Attributes */

/** @type {WeakMap<Node, Record<string, (event: Event) => unknown>>} */
const handlers = new WeakMap();

/** @param {Event} event */
const dispatch = (event) => handlers.get(/** @type {Node} */ (event.currentTarget))?.[event.type]?.(event);

/** @param {Node} element @param {Record<string, (event: Event) => unknown>} byType */
function listen(element, byType) {
  handlers.set(element, byType);
  for (const type of Object.keys(byType)) element.addEventListener(type, dispatch);
}

/** @param {Child} child @returns {(Node | string)[]} */
const flatten = (child) => (Array.isArray(child) ? child.flatMap(flatten) : child ? [child] : []);

/** @template {Element} E @param {E} element @param {Attributes} attributes @param {Child} children */
function fill(element, attributes, children) {
  /** @type {Record<string, (event: Event) => unknown>} */
  const byType = {};
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") byType[name] = value;
    else if (value != null && value !== false) element.setAttribute(name, value === true ? "" : String(value));
  }
  listen(element, byType);
  for (const child of flatten(children)) element.append(child);
  return element;
}

/**
 * Creates an element. Attributes whose values are functions become event listeners.
 * @template {keyof HTMLElementTagNameMap} T @param {T} tag @param {Attributes} attributes @param {Child[]} children
 */
export const h = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);

/** @param {string} tag @param {Attributes} attributes @param {Child[]} children */
export const svg = (tag, attributes, ...children) => fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** @param {Node} node */
const keyOf = (node) => `${node.nodeName} ${node instanceof Element ? (node.getAttribute("data-key") ?? "") : ""}`;

/** @param {Node} target @param {Node[]} wanted */
function patchChildren(target, wanted) {
  const keyed = new Map([...target.childNodes].filter((it) => it instanceof HTMLElement && it.dataset.key).map((it) => [keyOf(it), it]));
  wanted.forEach((next, at) => {
    const [here, key] = [target.childNodes[at], keyOf(next)];
    const old = here && keyOf(here) === key ? here : keyed.get(key);
    keyed.delete(key);
    if (!old && here && !keyed.has(keyOf(here))) here.replaceWith(next);
    else if (!here || old !== here) target.insertBefore(old ?? next, here ?? null);
    if (old && old !== next) patch(old, next);
  });
  while (target.childNodes.length > wanted.length) target.lastChild?.remove();
}

/** @param {Node} old @param {Node} next */
function patch(old, next) {
  if (!(old instanceof Element && next instanceof Element)) {
    if (old.nodeValue !== next.nodeValue) old.nodeValue = next.nodeValue;
    return;
  }
  for (const name of old.getAttributeNames()) if (!next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  if (old instanceof HTMLInputElement && next instanceof HTMLInputElement) old.checked = next.checked;
  listen(old, handlers.get(next) ?? {});
  patchChildren(old, [...next.childNodes]);
}

/**
 * Changes the children of `target` to `content` in place, which keeps focus, selected text and scroll positions.
 * Elements with the same `data-key` count as the same element.
 * @param {Element} target @param {Child} content
 */
export function update(target, content) {
  const focused = document.activeElement;
  patchChildren(target, flatten(content).map((it) => (typeof it === "string" ? new Text(it) : it)));
  if (focused instanceof HTMLElement && focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
}

/** @param {Element} target @param {Child} content */
export const replace = (target, content) => target.replaceChildren(...flatten(content));

/** Template tag that URL-encodes each value. @param {TemplateStringsArray} parts @param {(string | number)[]} values */
export const path = (parts, ...values) => String.raw({ raw: parts }, ...values.map(encodeURIComponent));

/** Formats a query string, without the empty values. @param {Record<string, string | number | boolean | null | undefined>} values */
export function search(values) {
  const pairs = Object.entries(values).filter(([, it]) => it != null && it !== "" && it !== false);
  return pairs.length ? `?${new URLSearchParams(pairs.map(([name, it]) => [name, String(it)]))}` : "";
}

/** @param {string} style @param {Child[]} children */
export const span = (style, ...children) => h("span", { class: style }, children);
/** @param {string} to @param {Child[]} children */
export const link = (to, ...children) => h("a", { href: `#/${to}` }, children);
/** @param {"good" | "warn" | "bad" | "plain"} tone @param {string} text */
export const badge = (tone, text) => span(`badge ${tone}`, text);
/** @param {string} text @param {(event: Event) => unknown} click @param {Attributes} [more] */
export const button = (text, click, more) => h("button", { type: "button", click, ...more }, text);
/** @param {"good" | "warn" | "bad" | "plain"} tone @param {Child[]} children */
export const notice = (tone, ...children) => h("p", { class: `notice ${tone}` }, children);

/** @param {string} title @param {Child} aside @param {Child[]} children */
export const card = (title, aside, ...children) => h("section", { class: "card" }, h("header", {}, h("h2", {}, title), aside), children);

/** What stands in place of an empty list. @param {string} title @param {Child[]} advice */
export const empty = (title, ...advice) => h("div", { class: "empty" }, h("strong", {}, title), advice.map((it) => it && h("div", {}, it)));

/** A row of labelled figures. @param {Record<string, Child>} figures */
export const figures = (figures) =>
  h("dl", { class: "figures" }, Object.entries(figures).map(([name, it]) => h("div", {}, h("dt", {}, name), h("dd", {}, it))));

/** A bar that is filled to `share`, from 0 to 1. @param {number} share @param {string} [tone] */
export const meter = (share, tone = "") =>
  svg("svg", { class: `meter ${tone}`, "aria-hidden": "true" }, svg("rect", { width: `${Math.min(100, share * 100 || 0).toFixed(1)}%`, height: "100%" }));
