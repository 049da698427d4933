// Shared components. Text reaches the page only as text nodes, so no name or record can become markup.

/** Creates an element. Function-valued attributes become event listeners; children are elements or text. */
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child != null));
  return element;
}

/** Template tag that URL-encodes each value. */
export const path = (parts, ...values) => String.raw({ raw: parts }, ...values.map(encodeURIComponent));

export const link = (to, text) => h("a", { href: `#/${to}` }, text);
export const styled = (style, text) => h("span", { class: style }, text);
export const sum = (items, of) => items.reduce((total, item) => total + of(item), 0);
export const reload = () => void dispatchEvent(new HashChangeEvent("hashchange"));
const formatValue = (value) => (typeof value === "number" ? value.toLocaleString("en") : (value ?? "–"));

export async function api(to, method = "GET", body = undefined) {
  const response = await fetch(`v1/${to}`, { method, body: JSON.stringify(body), headers: { "Content-Type": "application/json" } })
    .catch(() => Promise.reject(new Error("This node is unreachable.")));
  const result = response.status === 204 ? null : await response.json();
  if (!response.ok) throw new Error(result.message);
  return result;
}

/** `columns` maps each heading to a function that renders an item's cell. A leading # marks a numeric column. */
export function row(columns, item) {
  const cell = ([name, of]) => h("td", { class: name[0] === "#" ? "number" : null, "data-label": name.replace("#", "") }, formatValue(of(item)));
  return h("tr", {}, Object.entries(columns).map(cell));
}

export function table(columns, items, ifEmpty) {
  if (!items.length && ifEmpty) return h("p", { class: "faint" }, ifEmpty);
  const heading = (name) => h("th", { scope: "col", class: name[0] === "#" ? "number" : null }, name.replace("#", ""));
  const head = h("thead", {}, h("tr", {}, Object.keys(columns).map(heading)));
  return h("div", { class: "table", tabindex: 0 }, h("table", {}, head, h("tbody", {}, items.map((item) => row(columns, item)))));
}

/** A table with a name filter, paginated so that long lists render quickly. */
export function listing(columns, items, ifEmpty) {
  const [container, pageSize] = [h("div", {}), 50];
  const render = (text, limit) => {
    const matches = items.filter((item) => item.name.toLowerCase().includes(text.toLowerCase()));
    container.replaceChildren(table(columns, matches.slice(0, limit), items.length ? "No matches." : ifEmpty));
    if (matches.length <= limit) return;
    const click = () => {
      render(text, limit + pageSize);
      container.querySelectorAll("tbody tr")[limit].querySelector("a")?.focus();
    };
    container.append(h("button", { type: "button", click }, `Show more (${formatValue(matches.length)} total)`));
  };
  render("", pageSize);
  return h("div", {}, field("Filter", "filter", { type: "search", input: (event) => render(event.target.value, pageSize) }), container);
}

export const stats = (all) => h("dl", {}, Object.entries(all).map(([name, it]) => h("div", {}, h("dt", {}, name), h("dd", {}, formatValue(it)))));
export const collapsible = (title, ...content) => h("details", { class: "fold" }, h("summary", {}, title), ...content);
export const field = (label, name, more = {}, tag = "input") => h("label", {}, label, h(tag, { name, autocomplete: "off", ...more }));

/** `onSubmit` receives the field values. Its result or error appears below the form. */
export function form(fields, button, onSubmit, ...moreButtons) {
  const output = h("output", {});
  const submit = async (event) => {
    event.preventDefault();
    if (element.ariaBusy === "true") return;
    element.ariaBusy = "true";
    try {
      output.replaceChildren((await onSubmit(Object.fromEntries(new FormData(element, event.submitter)))) ?? "");
    } catch (error) {
      output.replaceChildren(styled("bad", error.message));
    }
    element.ariaBusy = "false";
  };
  const element = h("form", { submit }, fields, h("button", {}, button), moreButtons, output);
  return element;
}

/** Re-renders every 2 seconds until `signal` aborts, except while hidden or focused, or while text is selected. */
export async function autoRefresh(signal, render) {
  const [container, errorLine] = [h("div", {}, await render()), h("p", { class: "bad", role: "status" })];
  const refresh = async () => {
    if (signal.aborted) return;
    try {
      if (!document.hidden && !container.contains(document.activeElement) && getSelection().isCollapsed) container.replaceChildren(...(await render()));
      errorLine.textContent = "";
    } catch (error) {
      errorLine.textContent = `Refresh failed. ${error.message}`;
    }
    setTimeout(refresh, 2000);
  };
  setTimeout(refresh, 2000);
  return h("div", {}, errorLine, container);
}

/** A tab bar followed by the selected view. */
export async function tabs(page, views) {
  const slug = (title) => title.toLowerCase().replace(" ", "-");
  const titles = Object.keys(views);
  const current = titles.find((title) => slug(title) === page.tab) ?? titles[0];
  const tab = (title) =>
    h("a", { href: path`#/${page.section}/${page.name}/${slug(title)}`, "aria-current": title === current ? "page" : null }, title);
  return [h("nav", { "aria-label": "Views" }, titles.map(tab)), ...(await views[current](page).catch(failure))];
}

export const failure = (error) => [h("p", { class: "bad", role: "alert" }, error.message)];

/** The Settings tab of a topic or group, including the delete form. */
export async function settings({ section, name }, resource, isShown = () => true) {
  const all = (await api(`${resource}/settings`)).settings.filter(isShown).sort((one, other) => other.set - one.set);
  const fields = [
    field("Setting", "setting", { required: "", list: "names" }),
    h("datalist", { id: "names" }, all.map((it) => h("option", { value: it.name }))),
    field("Value", "value", { placeholder: "default" }),
  ];
  const columns = {
    Setting: (it) => it.name,
    Value: (it) => h(it.set ? "strong" : "span", {}, it.value),
    Source: (it) => (it.set ? "override" : styled("faint", "default")),
    Description: (it) => styled("faint", it.meaning),
  };
  const remove = async ({ typed }) => {
    if (typed !== name) throw new Error("The name does not match.");
    await api(resource, "DELETE");
    location.hash = `#/${section}`;
  };
  return [
    form(fields, "Change", ({ setting, value }) => api(`${resource}/settings`, "PATCH", { [setting]: value || null }).then(reload)),
    listing(columns, all),
    collapsible("Delete", form([field("Type the name to confirm", "typed", { required: "" })], "Delete permanently", remove)),
  ];
}
