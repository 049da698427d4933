// The list of consumer groups.

import { read } from "./api.js";
import { sparkline } from "./chart.js";
import { badge, empty, h, link, notice, path, search, span } from "./dom.js";
import { count, duration, groupLabel, NONE, plural } from "./format.js";
import { pauseBadge } from "./pause.js";
import { listing } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { GroupRow, Groups, History, Page, View } from "./types.js" */

/** @param {History} history @param {string} name */
const trendOf = (history, name) => history.groups.find((group) => group.name === name)?.trend;

/** @param {Pick<GroupRow, "name" | "state" | "members" | "lag">} group @param {History} history */
export function stateBadge({ name, state, members, lag }, history) {
  if (state === "Empty") return badge(lag ? "warn" : "plain", "No members");
  if (state !== "Stable") return badge("warn", state === "Dead" ? state : "Rebalancing");
  const trend = lag ? trendOf(history, name) : null;
  return trend === "falling_behind" ? badge("warn", "Falling behind") : badge("good", trend === "catching_up" ? "Catching up" : members ? `Stable · ${plural(members, "member")}` : "Stable");
}

/** @param {GroupRow} group */
export function lagOf({ lag, partial, upper_bound: isUpperBound }) {
  if (partial) return lag && !isUpperBound ? `≥ ${count(lag)}` : "unknown";
  return `${isUpperBound ? "≤ " : ""}${count(lag)}`;
}

/** @param {GroupRow} group */
export const groupLink = (group) => link(path`${group.kind === "share" ? "queues" : "groups"}/${group.name}`, groupLabel(group));

/** @param {GroupRow} group */
export const topicLinks = ({ topics }) =>
  topics.length ? [topics.slice(0, 2).map((it, at) => [at > 0 && ", ", link(path`topics/${it}`, it)]), topics.length > 2 && span("faint", ` +${topics.length - 2}`)] : NONE;

/** @param {History} history @returns {Record<string, Column<GroupRow>>} */
export const groupColumns = (history) => ({
  name: { title: "Group", style: "name", sort: "name", cell: groupLink },
  state: { title: "State", sort: "state", cell: (it) => pauseBadge(it) || (it.partial ? badge("warn", "Lag unknown") : stateBadge(it, history)) },
  topics: { title: "Topics", cell: topicLinks },
  members: { title: "Members", style: "number", sort: "members", cell: (it) => count(it.members) },
  trend: { title: "Trend", style: "minor", cell: ({ name }) => sparkline(history, history.groups.find((it) => it.name === name)?.lag, trendOf(history, name) === "falling_behind" ? "warn" : "") },
  lag: { title: "Lag", style: "number", sort: "lag", cell: lagOf },
  behind: { title: "Behind", style: "number", sort: "behind", cell: ({ behind_ms: ms, partial }) => (ms === null || partial ? NONE : ms < 1000 ? "< 1 s" : `≥ ${duration(Math.floor(ms / 1000) * 1000)}`) },
});

/** @param {Record<string, string | number | boolean | undefined>} query @param {AbortSignal} signal */
export async function loadGroups(query, signal) {
  /** @type {[Groups, History]} */
  const [{ groups, total, complete }, history] = await Promise.all([
    read(`stats/groups${search(query)}`, { signal }),
    read("history?limit=32", { signal }),
  ]);
  return { items: groups, total, data: { history, complete, groups } };
}

/** @param {{ complete: boolean }} data */
export const incomplete = ({ complete }) => !complete && notice("warn", "Some may be missing from this list, because a coordinator is unavailable or has too many groups.");

/** @param {Page} page @param {string} [topic] Lists the groups and queues that read this topic. */
export function groupsList(page, topic) {
  return listing(page, {
    name: "Groups",
    sort: "-lag",
    load: (selection, signal) => loadGroups({ ...selection, topic, queues: topic ? undefined : "false" }, signal),
    columns: ({ history }) => Object.entries(groupColumns(history)).map(([name, column]) => !(topic && name === "topics") && column),
    key: (it) => it.name,
    above: incomplete,
    empty: () => empty(topic ? "No group has committed offsets for this topic" : "No consumer groups yet", "A group appears when a consumer joins it:", h("code", {}, `alluvium consume ${topic ?? "TOPIC"} --group NAME`)),
  }).content;
}

/** @param {Page} page @returns {View} */
export const groupsPage = (page) => ({ content: groupsList(page) });
