// The routes that depend on a user's permissions.

import { read, send } from "./api.js";
import { ask } from "./dialog.js";
import { badge, button, card, h, notice, path } from "./dom.js";
import { and, capitalized, label, plural, printable } from "./format.js";
import { messageOf } from "./live.js";
import { PAGE_ROWS, table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Queue, QueueRoute } from "./types.js" */

/** @type {Column<QueueRoute>[]} */
const COLUMNS = [
  { title: "Kind", cell: (it) => capitalized(it.kind.replaceAll("-", " ")) },
  { title: "Source", cell: (it) => label(it.source) },
  { title: "Destination", cell: (it) => label(it.destination) },
  { title: "On behalf of", cell: (it) => and(it.users.map(label)) + (it.groups?.length ? `, as a member of ${and(it.groups.map(label))}` : "") },
  { title: "State", style: "wide", cell: (it) => (it.suspended ? [badge("warn", "Suspended"), " ", printable(it.suspended)] : badge("good", "Active")) },
];

/** @param {string} name */
function takeOver(name) {
  const text = "The suspended routes will forward messages again, with your permissions, also those that wait now. Check first who can read their destinations and write to their sources.";
  ask(`Take over the routes of ${label(name)}?`, h("p", {}, text), "Take over routes", async () => {
    /** @type {Api["Routes"]} */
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

/** The routes that deleting a user would suspend, or why they cannot be listed. @param {string} user */
export async function routesOfUser(user) {
  try {
    /** @type {Api["Routes"]} */
    const { routes } = await read(path`routes?user=${user}`);
    const advice = `A route stops forwarding messages when its last user is deleted. This concerns ${plural(routes.length, "route")}. To keep them working, first run alluvium queue take-over --of-user ${label(user)}.`;
    return routes.length > 0 && [notice("warn", advice), table("Routes", COLUMNS, routes.slice(0, PAGE_ROWS))];
  } catch (error) {
    return notice("warn", `The routes that the deletion would suspend cannot be listed: ${messageOf(error)}`);
  }
}
