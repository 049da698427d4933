// The dialog that `/` opens, which jumps to any topic, group, queue or subject.

import { read } from "./api.js";
import { dialog } from "./dialog.js";
import { h, notice, path, replace, search, span } from "./dom.js";
import { groupLabel } from "./format.js";
import { messageOf } from "./live.js";
import { subjectNames } from "./schemas.js";

/** @import { Groups, Topics } from "./types.js" */

const SHOWN = 10;
/** How long the other results wait for the schema registry. */
const REGISTRY_TIMEOUT_MS = 2000;

/** @param {string} filter @param {Promise<string[]>} subjects @param {AbortSignal} signal */
async function matches(filter, subjects, signal) {
  /** @type {[Topics, Groups]} */
  const [{ topics }, { groups }] = await Promise.all([
    read(`stats/topics${search({ filter, limit: 200, internal: filter.startsWith("_") })}`, { signal }),
    read(`stats/groups${search({ filter, limit: 200 })}`, { signal }),
  ]);
  const all = [
    ...topics.map(({ name }) => ({ name, kind: "topic" })),
    ...groups.map(({ name, amqp, kind }) => ({ name, amqp, kind: kind === "share" ? "queue" : "group" })),
    ...(await subjects).filter((name) => name.toLowerCase().includes(filter.toLowerCase())).map((name) => ({ name, kind: "subject" })),
  ];
  signal.throwIfAborted();
  const rank = (/** @type {{ name: string }} */ { name }) => (name === filter ? 0 : name.toLowerCase().startsWith(filter.toLowerCase()) ? 1 : 2);
  return all.sort((a, b) => rank(a) - rank(b)).slice(0, SHOWN);
}

export function openPalette() {
  const results = h("div", { class: "results" });
  const subjects = subjectNames("", AbortSignal.timeout(REGISTRY_TIMEOUT_MS));
  let run = new AbortController();
  let pending = Promise.resolve();
  async function find() {
    run.abort();
    const { signal } = (run = new AbortController());
    try {
      const found = await matches(input.value.trim(), subjects, signal);
      const links = found.map(({ kind, ...item }) => h("a", { href: path`#/${kind === "subject" ? "schemas" : `${kind}s`}/${item.name}`, click: () => element.close() }, span("", groupLabel(item)), span("faint", kind)));
      replace(results, links.length ? links : h("p", { class: "faint", role: "status" }, "No topic, group, queue or subject has such a name."));
    } catch (error) {
      if (!signal.aborted) replace(results, notice("bad", messageOf(error)));
    }
  }
  /** @param {KeyboardEvent} event */
  function keydown(event) {
    const stops = [input, ...results.querySelectorAll("a")];
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) stops.at((stops.findIndex((it) => it === event.target) + step) % stops.length)?.focus();
    else if (event.key === "Enter" && event.target === input) void pending.then(() => results.querySelector("a")?.click());
    else return;
    event.preventDefault();
  }
  const input = h("input", { "aria-label": "Name", placeholder: "Topic, group, queue or subject", autocomplete: "off", input: () => (pending = find()) });
  const element = dialog("Go to", h("div", { class: "stack", keydown }, input, results), "palette");
  pending = find();
}
