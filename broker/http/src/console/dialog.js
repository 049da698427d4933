// Dialogs, their forms, and the message that confirms an action.

import { button, h, notice, replace } from "./dom.js";
import { label } from "./format.js";
import { failure, messageOf } from "./live.js";

/** @import { Attributes } from "./dom.js" */
/** @import { Child } from "./types.js" */

let fields = 0;

/** @param {string} title @param {HTMLElement} control @param {string} [help] */
function labelled(title, control, help) {
  control.id = `field-${++fields}`;
  if (help) control.setAttribute("aria-describedby", `${control.id}-help`);
  return h("div", { class: "field" }, h("label", { for: control.id }, title), control, help && h("small", { id: `${control.id}-help` }, help));
}

/** @param {string} title @param {string} name @param {Attributes} [more] @param {string} [help] */
export const field = (title, name, more, help) => labelled(title, h("input", { name, autocomplete: "off", spellcheck: "false", ...more }), help);

/** @param {string} title @param {string} name @param {string} [text] @param {Attributes} [more] @param {string} [help] */
export const textField = (title, name, text, more, help) => labelled(title, h("textarea", { name, rows: 3, spellcheck: "false", ...more }, text), help);

/** @param {string[] | Record<string, string>} options Values, or titles by value. @param {string} [chosen] */
export const options = (options, chosen) =>
  (Array.isArray(options) ? options.map((it) => [it, it]) : Object.entries(options)).map(([value, title]) => h("option", { value, selected: value === chosen }, title));

/** @param {string} title @param {string} name @param {string[] | Record<string, string>} all @param {string} [chosen] */
export const choice = (title, name, all, chosen) => labelled(title, h("select", { name }, options(all, chosen)));

/** @param {string} title @param {Attributes} attributes */
export const checkbox = (title, attributes) => h("label", { class: "check" }, h("input", { type: "checkbox", ...attributes }), title);

/** Fields side by side. @param {Child[]} children */
export const row = (...children) => h("div", { class: "fields" }, children);

/** @param {HTMLFormElement} form */
export const valuesOf = (form) => /** @type {Record<string, string>} */ (Object.fromEntries(new FormData(form)));

/** Opens a modal dialog, which closes when the user leaves the page. @param {string} title @param {Child} content @param {string} [style] */
export function dialog(title, content, style) {
  const close = button("×", () => element.close(), { class: "close", "aria-label": "Close" });
  /** @type {HTMLDialogElement} */
  const element = h("dialog", { class: style, "aria-label": title, close: () => element.remove() }, h("h2", {}, title), content, close);
  document.body.append(element);
  element.showModal();
  return element;
}

/**
 * Stands in for a dialog until the data for it has arrived, and then calls `open`, unless the user has closed it.
 * @template T @param {string} title @param {Promise<T>} loading @param {(data: T) => void} open
 */
export function whenLoaded(title, loading, open) {
  const body = h("div", {}, h("div", { class: "loading" }, "Loading…"));
  const element = dialog(title, body);
  loading.then((data) => {
    if (!element.open) return;
    element.close();
    open(data);
  }, (error) => replace(body, failure(error)));
}

let toastTimer = 0;

/** @param {string} text */
export function toast(text) {
  const element = /** @type {HTMLElement} */ (document.getElementById("toast"));
  replace(element, h("p", {}, text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(clearToast, 8000);
}

export const clearToast = () => document.getElementById("toast")?.replaceChildren();

/**
 * A form that shows the error of `submit` above its buttons, and cannot be submitted twice at once.
 * @param {Child} content @param {Child} buttons @param {(values: Record<string, string>) => Promise<unknown>} submit
 */
export function form(content, buttons, submit) {
  const errors = h("div", { role: "alert" });
  const element = h("form", { submit: run }, content, errors, h("div", { class: "buttons" }, buttons));
  /** @param {Event} event */
  async function run(event) {
    event.preventDefault();
    if (element.ariaBusy === "true") return;
    element.ariaBusy = "true";
    replace(errors, null);
    await submit(valuesOf(element)).catch((error) => {
      replace(errors, notice("bad", messageOf(error)));
      errors.scrollIntoView({ block: "nearest" });
    });
    element.ariaBusy = "false";
  }
  return element;
}

/**
 * Opens a dialog with a form. It closes when `submit` succeeds, and shows the text that `submit` returns.
 * @param {string} title @param {Child} content @param {string} action
 * @param {(values: Record<string, string>) => Promise<string | void>} submit @param {"primary" | "danger"} [style]
 */
export function ask(title, content, action, submit, style = "primary") {
  const buttons = [button("Cancel", () => element.close()), h("button", { class: style }, action)];
  const element = dialog(title, form(content, buttons, async (values) => {
    const done = await submit(values);
    element.close();
    if (done) toast(done);
  }));
  return element;
}

/**
 * Asks before an action that cannot be undone. The user must type the object's name.
 * @param {string} title @param {string} name @param {Child} consequence @param {string} action @param {() => Promise<string | void>} run
 */
export function confirmByName(title, name, consequence, action, run) {
  const content = [h("p", {}, consequence), field(`Type ${label(name)} to confirm`, "typed")];
  ask(title, content, action, async ({ typed }) => {
    if (typed !== name && typed !== label(name)) throw new Error("The name does not match.");
    return run();
  }, "danger");
}

/**
 * Opens a dialog whose action is previewed first. Changing a field discards the preview.
 * @param {string} title @param {Child} content
 * @param {(values: Record<string, string>) => Promise<{ content: Child, action?: string, tone?: string, run: () => Promise<string> }>} preview
 * Without an `action`, the preview cannot be confirmed.
 */
export function askWithPreview(title, content, preview) {
  const result = h("div", { class: "stack", role: "status" });
  let edits = 0;
  const first = form(content, h("button", {}, "Preview"), async (values) => {
    replace(result, null);
    const [version, { content, action, tone = "danger", run }] = [edits, await preview(values)];
    const confirm = async () => {
      // An edit would discard the place of the outcome, and so would closing the dialog.
      first.inert = true;
      try {
        toast(await run());
        element.close();
      } catch (error) {
        if (!element.open) toast(`${title}: ${messageOf(error)}`);
        throw error;
      } finally {
        first.inert = false;
      }
    };
    if (version !== edits) return;
    replace(result, [content, action && form(null, h("button", { class: tone }, action), confirm)]);
    result.scrollIntoView({ block: "nearest" });
  });
  first.addEventListener("input", () => {
    edits += 1;
    replace(result, null);
  });
  // An action that runs for a while adds its progress and its buttons at the end.
  new ResizeObserver(() => first.inert && result.scrollIntoView({ block: "end" })).observe(result);
  const element = dialog(title, [first, result]);
}
