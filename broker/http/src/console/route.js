// The state that a page keeps in its URL: #/SECTION/NAME/TAB?QUERY.

import { h, path, search } from "./dom.js";

/** @import { Page, View } from "./types.js" */

/** Opens a page. Unlike a link, it also reloads the current one. @param {string} to */
export function go(to) {
  if (location.hash !== `#/${to}`) history.pushState(null, "", `#/${to}`);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

/** Changes the query in the URL without reloading the page, so that Back returns to it. @param {Page} page @param {Record<string, string>} changes */
export function remember(page, changes) {
  if (page.signal.aborted) return;
  Object.assign(page.query, changes);
  history.replaceState(null, "", `${location.hash.split("?")[0] || "#/"}${search(page.query)}`);
}

/**
 * A tab bar followed by the selected view.
 * @param {Page} page @param {Record<string, (page: Page) => View>} views @param {string} [base] The URL before the tab's name.
 * @returns {View}
 */
export function tabs(page, views, base = path`${page.section}/${page.name}`) {
  const slug = (/** @type {string} */ title) => title.toLowerCase().replace(" ", "-");
  const titles = Object.keys(views);
  const current = titles.find((title) => slug(title) === page.tab) ?? titles[0];
  const links = titles.map((title) => h("a", { href: `#/${base}/${slug(title)}`, "aria-current": title === current && "page" }, title));
  const { content, actions } = views[current](page);
  return { content: [h("nav", { class: "tabs", "aria-label": "Views" }, links), content], actions };
}
