// Where a queue's dead letters go, and redriving them: from a topic one, a selection or all, and from an exchange's queue all.

import { read, send } from "./api.js";
import { preview, toText } from "./bytes.js";
import { ask, valuesOf } from "./dialog.js";
import { badge, button, card, empty, h, link, path, replace, search, span } from "./dom.js";
import { count, dateTime, label, plural, printable } from "./format.js";
import { failure, live } from "./live.js";
import { pager } from "./pager.js";
import { exchangeLink, readQueue, warnings } from "./queue.js";
import { showRecord } from "./record.js";
import { recordKey } from "./records.js";
import { go } from "./route.js";
import { table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Child, LogRecord, Page, Queue, View } from "./types.js" */
/** @typedef {Api["RedrivenOffsets"]} Progress */

/** @param {LogRecord} record @param {string} name */
const header = ({ headers }, name) => printable(toText(headers.findLast(([it]) => it === `__dlq.errors.${name}`)?.[1] ?? null));

/** @param {string} queue @returns {Promise<Progress[]>} Empty if the user may not see the redrive's group. */
const readProgress = (queue) => read(path`queues/${queue}/redrive`).then((/** @type {Api["RedriveProgress"]} */ it) => it.partitions, () => []);

/** @param {Api["Redriven"]} totals */
function outcome({ sent, omitted, refused }) {
  const problems = [omitted > 0 && `${count(omitted)} skipped, because the original record is not stored`, refused > 0 && `${count(refused)} rejected by the source topic`];
  return `${[`${count(sent)} redriven`, ...problems].filter(Boolean).join("; ")}.`;
}

/**
 * @param {Page} page @param {string} topic @param {Progress[]} progress
 * @param {number | undefined} total How many records the queue had dead-lettered when the list was loaded. @returns {Child}
 */
function letters(page, topic, progress, total) {
  const { name: queue, query } = page;
  /** @type {Set<string>} */
  const chosen = new Set();
  /** @param {LogRecord} record */
  const isHandled = ({ partition, offset }) =>
    progress.some((it) => it.partition === partition && (offset < it.below || it.ranges.some(([first, last]) => first <= offset && offset <= last)));
  const canRedrive = (/** @type {LogRecord} */ record) => !isHandled(record) && !header(record, "record.omitted");

  /** @param {string[] | undefined} letters All if undefined. @param {() => void} [done] */
  function redrive(letters, done) {
    const what = letters ? plural(letters.length, "dead letter") : "all dead letters";
    const text = `${letters ? `The selection (${letters.slice(0, 5).join(", ")}${letters.length > 5 ? ", …" : ""})` : "Every dead letter that has not been redriven, whatever the search shows,"} goes back to its source topic, and ${label(queue)} delivers it again.`;
    ask(`Redrive ${what} of ${label(queue)}?`, h("p", {}, text), `Redrive ${what}`, async () => {
      const totals = await send("POST", path`queues/${queue}/redrive`, letters && { letters });
      progress = await readProgress(queue);
      chosen.clear();
      done?.();
      draw();
      return outcome(totals);
    });
  }

  /** @param {LogRecord} record */
  function inspect(record) {
    const action = button("Redrive this record", () => redrive([recordKey(record)], () => element.close()), { class: "primary", disabled: !canRedrive(record) });
    const element = showRecord(record, topic, action);
  }

  /** @param {LogRecord} record */
  function tick(record, key = recordKey(record)) {
    const change = () => {
      if (!chosen.delete(key)) chosen.add(key);
      draw();
    };
    return canRedrive(record) && h("input", { type: "checkbox", "aria-label": `Select dead letter ${key}`, checked: chosen.has(key), change });
  }

  /** @type {Column<LogRecord>[]} */
  const columns = [
    { title: "Select", style: "actions", cell: (it) => tick(it) },
    { title: "Time", cell: (it) => h("time", {}, dateTime(it.timestamp)) },
    { title: "Cause", style: "cause", cell: (it) => header(it, "message") },
    { title: "Source", cell: (it) => link(path`topics/${header(it, "topic")}/records?record=${`${header(it, "partition")}:${header(it, "offset")}`}`, `${header(it, "topic")}-${header(it, "partition")} at ${header(it, "offset")}`) },
    { title: "Deliveries", style: "number", cell: (it) => header(it, "delivery.count") },
    { title: "Value", style: "wide clipped", cell: (it) => h("button", { type: "button", class: "cell", click: () => inspect(it) }, span("hidden", `Open dead letter ${recordKey(it)}: `), preview(it.value, "not stored")) },
    // The progress of a redrive does not show whether the source topic accepted the record.
    { title: "Redrive", style: "actions", cell: (it) => (canRedrive(it) ? button("Redrive", () => redrive([recordKey(it)]), { "aria-label": `Redrive ${recordKey(it)}` }) : badge("plain", isHandled(it) ? "Redrive attempted" : "Not stored")) },
  ];
  const list = pager(page, {
    topic,
    request: { header: `__dlq.errors.group=${queue}`, text: query.filter || null },
    isSearch: Boolean(query.filter),
    // The search ignores case, and group IDs do not.
    rows: (records) => table("Dead letters", columns, records.filter((it) => header(it, "group") === printable(queue)), { key: recordKey }),
    none: empty(query.filter ? "No matching dead letters" : "No dead letters", "Records that are rejected, or that reach the delivery limit, appear here."),
  });
  const selection = button("Redrive selected", () => redrive([...chosen]), { disabled: true });
  function draw() {
    list.draw();
    selection.disabled = !chosen.size;
    selection.textContent = chosen.size ? `Redrive ${chosen.size} selected` : "Redrive selected";
  }

  /** @param {[Queue, Progress[]]} current */
  function follow([{ counts }, redriven]) {
    progress = redriven;
    // New letters belong on the first page. A search may be long, so only the user repeats it.
    if (counts && counts.dead_lettered !== total && !query.cursor && !query.filter) {
      total = counts.dead_lettered;
      void list.load();
    } else if (list.shown().length) {
      draw();
    }
    return null;
  }
  live(page.signal, (signal) => Promise.all([readQueue(queue, signal), readProgress(queue)]), follow);

  /** @param {Event} event */
  const submit = (event) => {
    event.preventDefault();
    go(`${path`queues/${queue}/dead-letters`}${search(valuesOf(toolbar))}`);
  };
  const toolbar = h("form", { class: "toolbar", role: "search", submit },
    h("input", { type: "search", name: "filter", "aria-label": "Search", placeholder: "Search causes and values", value: query.filter }),
    h("button", {}, "Search"),
    span("grow faint", "Stored in ", link(path`topics/${topic}`, topic)),
    selection,
    button("Redrive all", () => redrive(undefined)));
  return [toolbar, list.element];
}

/** @param {Queue} queue @param {string} exchange */
function exchangeCard({ name, dead_letters: { routing_key: key, queues } }, exchange) {
  /** @param {string} from */
  function redrive(from) {
    const text = `The dead letters of ${label(name)} that wait in ${label(from)} move back, and are delivered again. Other messages stay there.`;
    ask(`Redrive from ${label(from)}?`, h("p", {}, text), "Redrive all dead letters", () => send("POST", path`queues/${name}/redrive`, { from }).then(outcome));
  }
  /** @type {Column<string>[]} */
  const columns = [
    { title: "Queue", style: "name wide", cell: (it) => link(path`queues/${it}`, label(it)) },
    { title: "Records", cell: (it) => link(path`topics/${it}/records`, "Browse", span("hidden", ` ${it}`)) },
    { title: "Redrive", style: "actions", cell: (it) => it !== name && button("Redrive", () => redrive(it), { "aria-label": `Redrive from ${it}` }) },
  ];
  return card("Dead-letter exchange", null,
    h("p", { class: "padded" }, "Dead letters go to the exchange ", exchangeLink(exchange), key === null ? " with their own routing keys." : [" with the routing key ", h("code", {}, label(key)), "."]),
    queues.length ? table("Dead-letter queues", columns, queues) : empty("No queue receives them", "To keep them, bind a queue to the exchange."));
}

/** @param {Page} page @param {Queue} queue @returns {Promise<Child>} */
async function destination(page, queue) {
  const { name } = page;
  if (queue.dead_letters.exchange !== null) return exchangeCard(queue, queue.dead_letters.exchange);
  const { topic } = queue.dead_letters;
  if (topic) return letters(page, topic, await readProgress(name), queue.counts?.dead_lettered);
  const [noun, setting] = queue.kind === "amqp" ? ["exchange", "amqp.dead.letter.exchange"] : ["topic", "errors.deadletterqueue.topic.name"];
  const advice = "Records that are rejected or reach the delivery limit are dropped. To keep them, set";
  return h("div", { class: "card" }, empty(`This queue has no dead-letter ${noun}`, advice, link(path`queues/${name}/settings?filter=dead`, setting)));
}

/** @param {Page} page @returns {View} */
export function deadLettersView(page) {
  const content = h("div", { class: "stack" }, h("div", { class: "card loading", "aria-busy": "true" }, "Loading…"));
  readQueue(page.name, page.signal)
    .then(async (queue) => replace(content, [warnings(queue), await destination(page, queue)]))
    .catch((error) => replace(content, failure(error)));
  return { content };
}
