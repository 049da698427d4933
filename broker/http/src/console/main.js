// The frame of the console: navigation, the health banner, and the page for the URL.
//
//   pages       overview, topics, topic, records, schemas, subject, groups, group, queues, queue, dead-letters, jobs, job, exchanges,
//               mirrors, clients, transactions, brokers, broker-settings, security, acls, events
//   dialogs     record, produce, export, seek, pause, add-partitions, erase, queue-actions, schema-actions, mirror-actions, settings, palette, session
//   components  table, pager, chart, bytes, headers, diff, dialog, losses, health, diagnosis, tier
//   basics      api (requests, failover), sign-on (OpenID Connect), live (refreshing), route, dom, format, amqp (decoding)
//
// A page returns its elements at once, and `live` fills them in.

import { ApiError, cluster, currentBase, hasCredentials, read, reloadForNewBrokers, setCredentials } from "./api.js";
import { brokersPage } from "./brokers.js";
import { clientsPage } from "./clients.js";
import { clearToast } from "./dialog.js";
import { button, h, link, notice, replace, span, update } from "./dom.js";
import { eventsPage } from "./events.js";
import { exchangePage, exchangesPage } from "./exchanges.js";
import { and, count, label, plural, printable } from "./format.js";
import { groupPage } from "./group.js";
import { groupsPage } from "./groups.js";
import { banner } from "./health.js";
import { jobQueuePage, jobQueuesPage } from "./jobs.js";
import { failure, live, messageOf } from "./live.js";
import { mirrorPage, mirrorsPage } from "./mirrors.js";
import { overviewPage } from "./overview.js";
import { openPalette } from "./palette.js";
import { queuesPage } from "./queues.js";
import { schemasPage } from "./schemas.js";
import { securityPage } from "./security.js";
import { signInForm } from "./session.js";
import { endSignOn, finishSignOn } from "./sign-on.js";
import { subjectPage } from "./subject.js";
import { topicPage } from "./topic.js";
import { topicsPage } from "./topics.js";
import { transactionsPage } from "./transactions.js";

/** @import { Api, Cluster, Page, View } from "./types.js" */

/** @type {Map<string, { title: string, list: (page: Page) => View, item?: (page: Page) => View }>} */
const SECTIONS = new Map([
  ["overview", { title: "Overview", list: overviewPage }],
  ["topics", { title: "Topics", list: topicsPage, item: topicPage }],
  ["schemas", { title: "Schemas", list: schemasPage, item: subjectPage }],
  ["groups", { title: "Consumer groups", list: groupsPage, item: groupPage }],
  ["queues", { title: "Queues", list: queuesPage, item: groupPage }],
  ["jobs", { title: "Jobs", list: jobQueuesPage, item: jobQueuePage }],
  ["exchanges", { title: "Exchanges", list: exchangesPage, item: exchangePage }],
  ["mirrors", { title: "Mirrors", list: mirrorsPage, item: mirrorPage }],
  ["clients", { title: "Clients", list: clientsPage }],
  ["transactions", { title: "Transactions", list: transactionsPage }],
  ["brokers", { title: "Brokers", list: brokersPage }],
  ["security", { title: "Security", list: securityPage }],
  ["events", { title: "Events", list: eventsPage }],
]);

const [main, navigation, footer, heading, actions, health, content] = ["main", "navigation", "session", "heading", "actions", "health", "content"].map(
  (id) => /** @type {HTMLElement} */ (document.getElementById(id)),
);
let [pageEnd, sessionEnd] = [new AbortController(), new AbortController()];
let [section, isSignedOut] = ["", false];
/** @typedef {Api["Session"] & { base: string }} Session */
/** @type {{ cluster?: Cluster, error?: unknown, session?: Session }} */
let status = {};

/** Explains why every list is empty. @param {Session} session */
function withoutPermissions({ user, groups = [] }) {
  const membership = groups.length ? `in the directory groups ${and(groups.map(label))}` : "in no directory group";
  return notice("warn", h("strong", {}, "You have no permissions. "), `You are ${label(user ?? "ANONYMOUS")}, ${membership}. Ask an administrator for an ACL.`);
}

function drawFrame() {
  const { cluster, error, session } = status;
  const up = cluster?.brokers.filter((it) => it.alive).length;
  /** @type {Record<string, Node | string | undefined>} */
  const figures = cluster
    ? { topics: count(cluster.topics), groups: count(cluster.groups), queues: count(cluster.queues), brokers: span(cluster.healthy ? "" : "bad", `${up} / ${cluster.brokers.length}`) }
    : {};
  update(navigation, !isSignedOut && [...SECTIONS].map(([name, { title }]) =>
    h("a", { href: `#/${name}`, "aria-current": name === section && "page" }, span("", title), figures[name] && h("small", {}, figures[name]))));
  const problem = error ? notice("bad", h("strong", {}, "The cluster's status is unknown."), ` ${messageOf(error)} Retrying.`) : cluster && banner(cluster, section !== "brokers");
  update(health, !isSignedOut && [session?.has_permissions === false && withoutPermissions(session), problem]);
  const [tone, word] = error ? ["bad", "Disconnected"] : !cluster?.healthy || cluster.stale ? ["warn", "Degraded"] : problem ? ["warn", "Incomplete"] : ["good", "Healthy"];
  update(footer, !isSignedOut && (cluster || Boolean(error)) && [
    h("p", { class: tone }, h("i", { class: "dot" }), word),
    // Reloading this page fails while the broker that served it is down.
    session && !error && h("p", { class: "faint" }, "Connected to ", session.base ? h("a", { href: `${session.base}/${location.hash}` }, `broker ${session.broker}`) : `broker ${session.broker}`),
    session?.user && h("p", {}, label(session.user)),
    session?.groups?.length ? h("p", { class: "faint", title: session.groups.map(label).join("\n") }, plural(session.groups.length, "directory group")) : null,
    hasCredentials() && button("Sign out", () => {
      // The next user starts at the overview. After credentials have expired, the page stays for their renewal.
      history.replaceState(null, "", "#/");
      endSignOn();
      signOut("");
    }),
  ]);
}

async function readStatus() {
  try {
    const current = await cluster();
    const isKnown = status.session?.base === currentBase() && status.session.has_permissions !== false;
    const session = isKnown ? status.session : { ...(await read("session")), base: currentBase() };
    return { cluster: current, session };
  } catch (error) {
    return { error };
  }
}

/** @returns {{ title: string, parent?: string, view: View }} */
function route() {
  const [where, query] = location.hash.slice(2).split(/\?(.*)/s);
  const [first, name = "", tab = ""] = where.split("/").map(decodeURIComponent);
  section = first === "cluster" ? "brokers" : first || "overview";
  const found = SECTIONS.get(section);
  if (!found) throw new ApiError("there is no such page", 404);
  const page = { section, name, tab, query: Object.fromEntries(new URLSearchParams(query)), signal: pageEnd.signal };
  return name && found.item ? { title: label(name), parent: found.title, view: found.item(page) } : { title: found.title, view: found.list(page) };
}

/** @param {string} title @param {View} view @param {string} [parent] */
function draw(title, view, parent) {
  const name = h("h1", {});
  const entitle = (/** @type {string} */ text) => {
    if (!name.isConnected) return;
    document.title = `${text} · Alluvium`;
    replace(name, text);
  };
  replace(heading, [parent && link(section, parent), name]);
  entitle(title);
  void view.title?.then(entitle);

  const goTo = h("button", { type: "button", class: "go-to", click: openPalette }, "Go to topic, group, queue or subject", h("kbd", { "aria-hidden": "true" }, "/"));
  replace(actions, !isSignedOut && [goTo, view.actions]);
  replace(content, view.content);
  drawFrame();
}

function leave() {
  pageEnd.abort();
  pageEnd = new AbortController();
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/** @param {Event} [event] */
function show(event) {
  if (isSignedOut) return;
  leave();
  // A search form is rebuilt with its page, and keeps the focus.
  const focused = content.contains(document.activeElement) && document.activeElement?.closest("[role=search]") ? document.activeElement.id : "";
  try {
    const { title, view, parent } = route();
    draw(title, view, parent);
  } catch (error) {
    draw("Not found", { content: failure(error) });
  }
  if (event) (document.getElementById(focused) ?? main).focus({ preventScroll: true });
}

/** @param {string} problem Empty unless the credentials have failed. */
function signOut(problem) {
  if (isSignedOut) return;
  [isSignedOut, status] = [true, {}];
  setCredentials(null);
  sessionEnd.abort();
  leave();
  clearToast();
  draw("Sign in", { content: signInForm(problem, start) });
}

function start() {
  [isSignedOut, sessionEnd] = [false, new AbortController()];
  live(sessionEnd.signal, readStatus, (it) => {
    status = it;
    drawFrame();
    return null;
  });
  show();
}

addEventListener("hashchange", show);
// After following a link, the user has typed nothing that a reload would lose.
addEventListener("hashchange", (event) => event.isTrusted && reloadForNewBrokers());
addEventListener("unauthenticated", (event) => {
  const reason = event instanceof CustomEvent && event.detail;
  signOut(reason ? `The broker rejected your token: ${printable(reason)}.` : hasCredentials() ? "Your credentials are no longer valid." : "");
});
addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof Element && event.target.closest("input, textarea, select, dialog");
  if (event.key !== "/" || isTyping || isSignedOut || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  openPalette();
});
document.getElementById("skip")?.addEventListener("click", () => main.focus());
await finishSignOn().catch((error) => signOut(messageOf(error)));
// Find out first whether the user must sign in, so that the page's requests are not all rejected.
await read("session").catch(() => {});
if (!isSignedOut) start();
