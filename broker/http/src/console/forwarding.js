// The routes of a queue that depend on a user's permissions.

import { send } from "./api.js";
import { ask } from "./dialog.js";
import { badge, button, card, h, path } from "./dom.js";
import { and, capitalized, label, plural, printable } from "./format.js";
import { PAGE_ROWS, table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Queue, QueueRoute } from "./types.js" */

/** @type {Column<QueueRoute>[]} */
const COLUMNS = [
  { title: "Kind", cell: (it) => capitalized(it.kind.replaceAll("-", " ")) },
  { title: "Source", cell: (it) => label(it.source) },
  { title: "Destination", cell: (it) => label(it.destination) },
  { title: "On behalf of", cell: (it) => and(it.users.map(label)) },
  { title: "State", style: "wide", cell: (it) => (it.suspended ? [badge("warn", "Suspended"), " ", printable(it.suspended)] : badge("good", "Active")) },
];

/** @param {string} name */
function takeOver(name) {
  const text = "The suspended routes will forward messages again, with your permissions, also those that wait now. Check first who can read their destinations and write to their sources.";
  ask(`Take over the routes of ${label(name)}?`, h("p", {}, text), "Take over routes", async () => {
    const { routes } = await send("POST", path`routes/take-over?queue=${name}&suspended=true`);
    return `${plural(routes.length, "route")} taken over.`;
  });
}

/** @param {Queue} queue */
export function routesCard({ name, routes = [] }) {
  const suspended = routes.filter((it) => it.suspended);
  const shown = [...suspended, ...routes.filter((it) => !it.suspended)].slice(0, PAGE_ROWS);
  const title = shown.length < routes.length ? `${shown.length} of ${plural(routes.length, "route")}` : "Routes";
  return routes.length > 0 && card(title, suspended.length > 0 && button("Take over", () => takeOver(name)), table("Routes", COLUMNS, shown));
}
