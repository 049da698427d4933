// The transactions of all coordinators, and the dialog that aborts one.
//
// An abort leaves alone a transaction that began after the dialog opened. Each broker reports the age and the
// partitions of up to 1,000 open transactions.

import { now, read, send } from "./api.js";
import { confirmByName } from "./dialog.js";
import { badge, button, empty, h, link, notice, path, search, span } from "./dom.js";
import { count, duration, label, longDuration, NONE, plural } from "./format.js";
import { listing } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Page, Transaction, View } from "./types.js" */

const SHOWN_PARTITIONS = 5;

/** @type {Record<string, ["good" | "warn" | "plain", string]>} */
const STATES = {
  Empty: ["plain", "Not started"],
  Ongoing: ["warn", "Ongoing"],
  PrepareCommit: ["warn", "Committing"],
  PrepareAbort: ["warn", "Aborting"],
  CompleteCommit: ["good", "Committed"],
  CompleteAbort: ["plain", "Aborted"],
};

/** @param {Transaction} transaction */
const openMs = ({ started_ms: started }) => (started === null ? null : Math.max(0, now() - started));

/** @param {Transaction} transaction */
function partitionLinks({ partitions }) {
  const links = partitions.slice(0, SHOWN_PARTITIONS).map(({ topic, partition }, at) =>
    [at > 0 && ", ", link(path`topics/${topic}/records?partition=${partition}`, `${topic}-${partition}`)]);
  return links.length ? [links, partitions.length > links.length && span("faint", ` and ${count(partitions.length - links.length)} more`)] : NONE;
}

/** @param {Transaction} transaction */
function abort(transaction) {
  const { id, started_ms, partitions } = transaction;
  const consequence = [
    `It has been open for ${longDuration(openMs(transaction) ?? 0)}, in ${plural(partitions.length, "partition")}. `,
    "Consumers with read_committed never get its records, and its offset commits are discarded. Its producer is fenced, and must be restarted.",
  ];
  confirmByName(`Abort the transaction of ${label(id)}?`, id, consequence, "Abort transaction", async () => {
    /** @type {Api["AbortOutcome"]} */
    const { aborted } = await send("POST", path`transactions/${id}/abort`, { started_ms });
    return aborted ? `The transaction of ${label(id)} was aborted.` : "That transaction had ended by then, so it was not aborted.";
  });
}

/** @param {Transaction} transaction */
const abortButton = (transaction) =>
  transaction.state === "Ongoing" && button("Abort", () => abort(transaction), { class: "destructive", "aria-label": `Abort ${label(transaction.id)}` });

/** @type {Column<Transaction>[]} */
const COLUMNS = [
  { title: "ID", style: "name", cell: ({ id }) => h("strong", {}, label(id)) },
  { title: "State", cell: ({ state }) => badge(...(STATES[state] ?? ["plain", state])) },
  { title: "Open for", style: "number", cell: (transaction) => duration(openMs(transaction)) },
  { title: "Timeout", style: "number", cell: (transaction) => duration(transaction.timeout_ms) },
  { title: "Partitions", style: "wide", cell: partitionLinks },
  { title: "Producer ID", style: "number minor", cell: (transaction) => String(transaction.producer_id) },
  { title: "Coordinator", style: "minor", cell: ({ coordinator }) => `Broker ${coordinator}` },
  { title: "Actions", style: "actions", cell: abortButton },
];

/** @param {Page} page @returns {View} */
export function transactionsPage(page) {
  const list = listing(page, {
    name: "Transactions",
    async load({ filter, limit }, signal) {
      /** @type {Api["TransactionList"]} */
      const { total, complete, transactions } = await read(`transactions${search({ filter, limit })}`, { signal });
      return { items: transactions, total, data: complete };
    },
    columns: () => COLUMNS,
    key: ({ id }) => id,
    above: (isComplete) => !isComplete && notice("warn", "Some may be missing from this list, because a coordinator is unavailable."),
    empty: () => empty("No transactions yet", "A producer with a transactional.id appears here:", h("code", {}, "alluvium produce TOPIC --tx=NAME")),
  });
  return { content: list.content };
}
