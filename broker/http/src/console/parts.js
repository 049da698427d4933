// What all pages are made of. Text reaches the page only as text nodes, so no name or record can become markup.

/** An element. Attributes that are functions are listeners; children are elements or text. */
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child != null));
  return element;
}

/** A path with each value as one segment. */
export const path = (parts, ...values) => String.raw({ raw: parts }, ...values.map(encodeURIComponent));

export const link = (to, text) => h("a", { href: `#/${to}` }, text);
export const styled = (style, text) => h("span", { class: style }, text);
export const sum = (items, of) => items.reduce((total, item) => total + of(item), 0);
export const reload = () => void dispatchEvent(new HashChangeEvent("hashchange"));
const shown = (value) => (typeof value === "number" ? value.toLocaleString("en") : (value ?? "–"));

export async function api(to, method = "GET", body = undefined) {
  const response = await fetch(`v1/${to}`, { method, body: JSON.stringify(body), headers: { "Content-Type": "application/json" } })
    .catch(() => Promise.reject(new Error("This node does not answer.")));
  const answer = response.status === 204 ? null : await response.json();
  if (!response.ok) throw new Error(answer.message);
  return answer;
}

/** `columns` has a function of an item for each heading. Headings that begin with # are of numbers. */
export function row(columns, item) {
  const cell = ([name, of]) => h("td", { class: name[0] === "#" ? "number" : null, "data-label": name.replace("#", "") }, shown(of(item)));
  return h("tr", {}, Object.entries(columns).map(cell));
}

export function table(columns, items, ifEmpty) {
  if (!items.length && ifEmpty) return h("p", { class: "faint" }, ifEmpty);
  const heading = (name) => h("th", { scope: "col", class: name[0] === "#" ? "number" : null }, name.replace("#", ""));
  const head = h("thead", {}, h("tr", {}, Object.keys(columns).map(heading)));
  return h("div", { class: "table", tabindex: 0 }, h("table", {}, head, h("tbody", {}, items.map((item) => row(columns, item)))));
}

/** A table of named items with a filter. It shows a few at a time, so that ten thousand cost no more. */
export function listing(columns, items, ifEmpty) {
  const [place, step] = [h("div", {}), 50];
  const draw = (text, most) => {
    const fitting = items.filter((item) => item.name.toLowerCase().includes(text.toLowerCase()));
    place.replaceChildren(table(columns, fitting.slice(0, most), items.length ? "No name has this text." : ifEmpty));
    if (fitting.length <= most) return;
    const click = () => {
      draw(text, most + step);
      place.querySelectorAll("tbody tr")[most].querySelector("a")?.focus();
    };
    place.append(h("button", { type: "button", click }, `Show more of ${shown(fitting.length)}`));
  };
  draw("", step);
  return h("div", {}, field("Filter", "filter", { type: "search", input: (event) => draw(event.target.value, step) }), place);
}

export const figures = (all) => h("dl", {}, Object.entries(all).map(([name, it]) => h("div", {}, h("dt", {}, name), h("dd", {}, shown(it)))));
export const fold = (title, ...content) => h("details", { class: "fold" }, h("summary", {}, title), ...content);
export const field = (label, name, more = {}, tag = "input") => h("label", {}, label, h(tag, { name, autocomplete: "off", ...more }));

/** `act` gets the values of the fields. Its result or its error is shown below them. */
export function form(fields, button, act, ...moreButtons) {
  const output = h("output", {});
  const submit = async (event) => {
    event.preventDefault();
    if (element.ariaBusy === "true") return;
    element.ariaBusy = "true";
    try {
      output.replaceChildren((await act(Object.fromEntries(new FormData(element, event.submitter)))) ?? "");
    } catch (error) {
      output.replaceChildren(styled("bad", error.message));
    }
    element.ariaBusy = "false";
  };
  const element = h("form", { submit }, fields, h("button", {}, button), moreButtons, output);
  return element;
}

/** Draws a part again every few seconds until the page is left, unless the user is in it. */
export async function refreshed(signal, draw) {
  const [place, trouble] = [h("div", {}, await draw()), h("p", { class: "bad", role: "status" })];
  const again = async () => {
    if (signal.aborted) return;
    try {
      if (!document.hidden && !place.contains(document.activeElement) && getSelection().isCollapsed) place.replaceChildren(...(await draw()));
      trouble.textContent = "";
    } catch (error) {
      trouble.textContent = `Not up to date. ${error.message}`;
    }
    setTimeout(again, 2000);
  };
  setTimeout(again, 2000);
  return h("div", {}, trouble, place);
}

/** The page of a topic or a group: one of its views, with links to the others. */
export async function tabs(page, views) {
  const slug = (title) => title.toLowerCase().replace(" ", "-");
  const titles = Object.keys(views);
  const current = titles.find((title) => slug(title) === page.tab) ?? titles[0];
  const tab = (title) =>
    h("a", { href: path`#/${page.section}/${page.name}/${slug(title)}`, "aria-current": title === current ? "page" : null }, title);
  return [h("nav", { "aria-label": "Views" }, titles.map(tab)), ...(await views[current](page).catch(failure))];
}

export const failure = (error) => [h("p", { class: "bad", role: "alert" }, error.message)];

/** The settings of a topic or a group, and its deletion. */
export async function settings({ section, name }, resource, isShown = () => true) {
  const all = (await api(`${resource}/settings`)).settings.filter(isShown).sort((one, other) => other.set - one.set);
  const fields = [
    field("Setting", "setting", { required: "", list: "names" }),
    h("datalist", { id: "names" }, all.map((it) => h("option", { value: it.name }))),
    field("Value", "value", { placeholder: "the default" }),
  ];
  const columns = {
    Setting: (it) => it.name,
    Value: (it) => h(it.set ? "strong" : "span", {}, it.value),
    From: (it) => (it.set ? "set here" : styled("faint", "default")),
    Meaning: (it) => styled("faint", it.meaning),
  };
  const remove = async ({ typed }) => {
    if (typed !== name) throw new Error("That is not its name.");
    await api(resource, "DELETE");
    location.hash = `#/${section}`;
  };
  return [
    form(fields, "Change", ({ setting, value }) => api(`${resource}/settings`, "PATCH", { [setting]: value || null }).then(reload)),
    listing(columns, all),
    fold("Delete", form([field("Type its name", "typed", { required: "" })], "Delete for good", remove)),
  ];
}
