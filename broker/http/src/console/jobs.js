// The job queues, and the jobs and schedules of one queue.

import { read, send } from "./api.js";
import { preview } from "./bytes.js";
import { ask, field, row, textField } from "./dialog.js";
import { button, empty, figures, h, link, path, search, span } from "./dom.js";
import { capitalized, count, dateTime, label, printable } from "./format.js";
import { jobLink, jobState, jobView } from "./job.js";
import { live } from "./live.js";
import { pauseBadge, pauseGroup, pauseNotice, readPause, readPaused, resumeGroup } from "./pause.js";
import { go, tabs } from "./route.js";
import { PAGE_ROWS, listing, selected, table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, GroupRow, Job, JobCounts, JobQueue, Jobs, Page, PauseStatus, Schedule, Schedules, View } from "./types.js" */

/** @type {(keyof JobCounts)[]} */
const STATES = ["pending", "running", "completed", "failed", "cancelled"];

/** @param {string} [known] The queue. Without it, the dialog asks for one. */
function submitJob(known) {
  const content = [
    !known && field("Queue", "queue", { required: true }, "It is created if it does not exist."),
    textField("Payload", "payload"),
    field("Job ID", "job", { placeholder: "random" }),
    row(
      field("Delay", "delay", { placeholder: "none" }, "Such as 30s or 1h30m"),
      field("Priority", "priority", { type: "number", min: 0, max: 255, placeholder: 0 }, "Higher runs first"),
      field("Time to live", "ttl", { placeholder: "default" })),
  ];
  ask(known ? `Submit a job to ${label(known)}` : "Submit a job", content, "Submit", async ({ queue: typed, payload, job: id, ...options }) => {
    const queue = known ?? typed.trim();
    /** @type {Api["Job"]} */
    const job = await send("POST", `${path`jobs/${queue}`}${search({ id, ...options })}`, new Blob([payload]));
    // The response describes an existing job in full, or by its ID alone if the user may not read it.
    if (id && (job.submitted_at || !job.state)) throw new Error("A job with this ID exists already, so nothing was submitted.");
    go(path`jobs/${queue}?job=${job.id}`);
    return "Job submitted.";
  });
}

/** @param {Page} page @returns {View} */
export function jobQueuesPage(page) {
  /** @param {Map<string, GroupRow>} paused @returns {Column<JobQueue>[]} */
  const columns = (paused) => [
    { title: "Queue", style: "name wide", cell: ({ name }) => [link(path`jobs/${name}`, label(name)), pauseBadge({ pauses: paused.get(name)?.pauses, topics: [name] })] },
    ...STATES.map((state) => ({ title: capitalized(state), style: "number", sort: state, cell: (/** @type {JobQueue} */ it) => count(it.counts?.[state]) })),
  ];
  const orders = Object.fromEntries(STATES.map((state) => [state, (/** @type {JobQueue} */ it) => it.counts?.[state] ?? 0]));
  const list = listing(page, {
    name: "Job queues",
    async load(selection, signal) {
      /** @type {[Api["JobQueues"], GroupRow[]]} */
      const [{ queues }, paused] = await Promise.all([read("jobs", { signal }), readPaused(signal)]);
      return { ...selected(queues, selection, ({ name }) => name, orders), data: new Map(paused.map((queue) => [queue.name, queue])) };
    },
    columns,
    key: (it) => it.name,
    empty: () => empty("No job queues yet", "The first job creates its queue:", h("code", {}, "alluvium job submit QUEUE PAYLOAD")),
  });
  return { content: list.content, actions: button("Submit job", () => submitJob(), { class: "primary" }) };
}

/** @param {Page} page @returns {View} */
function jobsView(page) {
  const { name: queue, query: { state, cursor } } = page;
  const to = (/** @type {Record<string, string | undefined>} */ query) => `${path`jobs/${queue}`}${search(query)}`;
  /** @type {Column<Job>[]} */
  const columns = [
    { title: "Job", style: "name", cell: (it) => jobLink(queue, it.id) },
    { title: "State", cell: jobState },
    { title: "Attempts", style: "number", cell: (it) => count(it.attempts) },
    { title: "Changed", cell: (it) => h("time", {}, dateTime(it.updated_at)) },
    { title: "Progress or error", style: "wide clipped", cell: (it) => printable((it.state === "running" ? it.progress : it.error) ?? "") },
  ];
  const resume = button("Resume", () => resumeGroup(queue), { hidden: true });
  /** @type {(signal: AbortSignal) => Promise<[Jobs, PauseStatus | null]>} */
  const load = (signal) => Promise.all([read(`${path`jobs/${queue}`}${search({ state, cursor, limit: PAGE_ROWS })}`, { signal }), readPause(queue, signal)]);
  const view = live(page.signal, load, ([{ counts, jobs, next }, pause]) => {
    resume.hidden = !pause?.pauses.length;
    const isExpired = !cursor && STATES.some((it) => it === state && counts[it] > 0);
    const none = next ? empty("None among these records", "Continue with the older ones.") : empty(state ? `No ${state} jobs` : "No jobs", isExpired && "Retention has deleted those that are counted.");
    const footer = (next || cursor) && h("footer", {}, cursor && link(to({ state }), "Newest"), next && link(to({ state, cursor: next }), "Older"));
    return [
      pauseNotice(pause?.pauses, pause),
      figures(Object.fromEntries(STATES.map((it) => [capitalized(it), link(to({ state: it }), count(counts[it]), span("hidden", ` ${it}`))]))),
      state && h("p", {}, `Only ${state} jobs. `, link(to({}), "Show all")),
      h("div", { class: "card", "data-key": "jobs" }, jobs.length ? table("Jobs", columns, jobs, { key: (it) => it.id }) : none, footer),
    ];
  });
  /** @param {Event & { target: HTMLFormElement }} event */
  const find = (event) => {
    event.preventDefault();
    go(to({ job: String(new FormData(event.target).get("job")) }));
  };
  const toolbar = h("form", { class: "toolbar", role: "search", submit: find },
    h("input", { type: "search", name: "job", "aria-label": "Job ID", placeholder: "Job ID", required: true }),
    h("button", {}, "Open"));
  const actions = [
    h("a", { class: "button", href: path`#/queues/${queue}` }, "Manage queue"),
    button("Pause", () => pauseGroup(queue)),
    resume,
    button("Submit job", () => submitJob(queue), { class: "primary" }),
  ];
  return { content: [toolbar, view.element], actions };
}

/** @param {Page} page @returns {View} */
function schedulesView({ name: queue, signal }) {
  const at = (/** @type {string} */ name) => path`jobs/${queue}/schedules/${name}`;
  const add = () => ask("New schedule", [
    field("Name", "name", { required: true }, "A schedule of this name is replaced."),
    row(field("Cron pattern", "cron", { required: true, placeholder: "30 2 * * MON-FRI" }),
      field("Time zone", "time_zone", { required: true, value: Intl.DateTimeFormat().resolvedOptions().timeZone })),
    textField("Payload", "payload"),
  ], "Save", async ({ name, ...schedule }) => `The next job is submitted at ${dateTime(/** @type {Schedule & { next_at: number }} */ (await send("PUT", at(name), schedule)).next_at)}.`);
  const remove = (/** @type {Schedule} */ { name }) =>
    ask(`Delete the schedule ${label(name)}?`, h("p", {}, "The jobs that it has submitted stay."), "Delete", () => send("DELETE", at(name)).then(() => "Schedule deleted."), "danger");
  /** @type {Column<Schedule>[]} */
  const columns = [
    { title: "Schedule", style: "name", cell: (it) => label(it.name) },
    { title: "Pattern", cell: (it) => [h("code", {}, it.cron), it.warning && h("small", { class: "description" }, it.warning)] },
    { title: "Time zone", cell: (it) => it.time_zone },
    { title: "Next", cell: (it) => (it.next_at === null ? "Never" : h("time", {}, dateTime(it.next_at))) },
    { title: "Payload", style: "wide clipped", cell: (it) => preview(it.payload, "none") },
    { title: "Delete", style: "actions", cell: (it) => button("Delete", () => remove(it), { "aria-label": `Delete ${it.name}` }) },
  ];
  const view = live(signal, (own) => read(path`jobs/${queue}/schedules`, { signal: own }), (/** @type {Schedules} */ { schedules }) =>
    h("div", { class: "card" }, schedules.length ? table("Schedules", columns, schedules, { key: (it) => it.name }) : empty("No schedules", "A schedule submits a job at each tick of a cron pattern.")));
  return { content: view.element, actions: button("New schedule", add, { class: "primary" }) };
}

/** @param {Page} page @returns {View} */
export const jobQueuePage = (page) => tabs(page, { Jobs: page.query.job ? jobView : jobsView, Schedules: schedulesView });
