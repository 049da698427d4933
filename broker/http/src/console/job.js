// One job, with its attempts, payload and result.

import { now, read, send } from "./api.js";
import { indented, toText } from "./bytes.js";
import { ask } from "./dialog.js";
import { badge, button, card, figures, h, link, path } from "./dom.js";
import { capitalized, count, dateTime, label, printable } from "./format.js";
import { live } from "./live.js";
import { pauseNotice, readPause } from "./pause.js";
import { table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Bytes, Job, JobChange, Page, PauseStatus, View } from "./types.js" */

/** A payload or result is shown up to this many characters. */
const SHOWN = 20000;

/** @param {string} state */
const stateBadge = (state) => badge(state === "completed" ? "good" : state === "failed" ? "bad" : state === "running" ? "warn" : "plain", capitalized(state));

/** The state, and for a job that is delayed, until when. @param {Job} job */
export const jobState = ({ state, retry_at: due }) =>
  [stateBadge(state), state === "pending" && due > now() && h("small", { class: "faint" }, " delayed until ", h("time", {}, dateTime(due)))];

/** @param {string} queue @param {string} id */
export const jobLink = (queue, id) => link(path`jobs/${queue}?job=${id}`, label(id));

/** @param {string} title @param {Bytes | undefined} bytes */
function contents(title, bytes) {
  const text = typeof bytes === "string" ? indented(bytes) : toText(bytes ?? null);
  return text && card(typeof bytes === "string" ? title : `${title} (base64)`, text.length > SHOWN && `The first ${count(SHOWN)} characters`,
    h("pre", { class: "contents", tabindex: 0 }, printable(text.slice(0, SHOWN))));
}

/** @type {Column<JobChange>[]} */
const HISTORY = [
  { title: "Time", cell: (it) => h("time", {}, dateTime(it.time, true)) },
  { title: "State", cell: (it) => stateBadge(it.state) },
  { title: "Attempt", style: "number", cell: (it) => it.attempt > 0 && count(it.attempt) },
  { title: "Error", style: "wide cause", cell: (it) => printable(it.error ?? "") },
];

/** @param {Page} page @returns {View} */
export function jobView({ name: queue, query: { job: id }, signal }) {
  const url = path`jobs/${queue}/${id}`;
  const cancel = () => ask(`Cancel the job ${label(id)}?`, h("p", {}, "It does not run again, and a worker that is running it stops."), "Cancel the job",
    () => send("DELETE", url).then(() => "Job cancelled."), "danger");
  const retry = () => ask(`Run the job ${label(id)} again?`, h("p", {}, "It is submitted with the same payload, and its history starts anew."), "Run again",
    () => send("POST", `${url}/retry`).then(() => "Job submitted."));
  /** @type {(own: AbortSignal) => Promise<[Job, PauseStatus | null]>} */
  const load = (own) => Promise.all([read(url, { signal: own }), readPause(queue, own)]);
  const view = live(signal, load, ([job, pause]) => {
    const hasEnded = !["pending", "running"].includes(job.state);
    const history = [{ time: job.submitted_at, state: "submitted", attempt: 0 }, ...(job.history ?? [])];
    return [
      h("div", { class: "toolbar" }, h("h2", { class: "grow" }, label(id)), hasEnded ? button("Run again", retry) : button("Cancel", cancel)),
      job.state === "pending" && pauseNotice(pause?.pauses, pause),
      figures({
        State: jobState(job),
        Attempts: count(job.attempts),
        ...(job.progress && { Progress: printable(job.progress) }),
      }),
      card("History", null, table("History", HISTORY, history)),
      contents("Payload", job.payload),
      contents("Result", job.result),
    ];
  });
  return { content: view.element };
}
