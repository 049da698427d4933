// Says in a sentence what is wrong with the cluster, and what follows from it.

import { badge, h, link, notice } from "./dom.js";
import { and, capitalized, count, duration, longDuration, plural, printable } from "./format.js";

/** @import { Broker, Cluster } from "./types.js" */

/** @param {number} number */
const are = (number) => `${plural(number, "partition")} ${number === 1 ? "is" : "are"}`;

/** @param {Cluster} cluster */
function cause({ brokers, problems, stale, time, partitions }) {
  const down = brokers.filter((it) => !it.alive);
  if (down.length > 1) return `Brokers ${and(down.map((it) => it.id))} are ${stale ? "unreachable from this broker" : "down"}.`;
  if (down.length) return `Broker ${down[0].id} ${down[0].down_since ? `has been down for ${longDuration(time - down[0].down_since)}` : "is down"}.`;
  if (stale) return "This broker is cut off from the others.";
  const fault = problems.find((it) => it.check === "broker_faults");
  if (fault) return `Broker ${printable(fault.message)}.`;
  if (partitions.offline) return "Some partitions have no leader.";
  if (partitions.under_replicated) return partitions.moving ? "Replicas are moving." : "Some replicas are behind their leaders.";
  return problems.length ? `${capitalized(printable(problems[0].message))}.` : "The cluster has a problem in topics that you may not see.";
}

/** @param {Cluster} cluster */
function consequence({ partitions, affected_topics: topics, controller, stale }) {
  const { offline, under_replicated: behind, under_min_isr: readOnly, at_min_isr: atRisk, total } = partitions;
  const availability = offline ? `${are(offline)} offline and cannot be read or written` : "All partitions are available";
  return [
    total > 0 && `${availability}${behind ? `; ${offline ? count(behind) : `${count(behind)} in ${plural(topics, "topic")}`} ${behind === 1 ? "is" : "are"} under-replicated` : ""}.`,
    readOnly > 0 ? `${are(readOnly)} rejecting writes with acks=all.` : atRisk > 0 && !offline && "One more failure would stop writes.",
    controller === null && "Without a controller, topics and settings cannot be changed.",
    stale && "What this page shows may be out of date.",
  ].filter(Boolean).join(" ");
}

/** The banner above every page, or null if nothing needs attention. @param {Cluster} cluster @param {boolean} withLink */
export function banner(cluster, withLink) {
  const details = withLink && [" ", link("brokers", "Details")];
  if (!cluster.healthy || cluster.stale) {
    const isSevere = cluster.partitions.offline > 0 || cluster.partitions.under_min_isr > 0 || cluster.controller === null;
    return notice(isSevere ? "bad" : "warn", h("strong", {}, cause(cluster)), ` ${consequence(cluster)}`, details);
  }
  const silent = cluster.brokers.filter((it) => !it.reporting).map((it) => it.id);
  if (!silent.length) return null;
  const subject = silent.length > 1 ? `Brokers ${and(silent)} report` : `Broker ${silent[0]} reports`;
  return notice("warn", h("strong", {}, `${subject} no statistics.`), " Rates, sizes and groups are incomplete. A broker that is overloaded does not report.");
}

/** @param {Broker} broker @param {Cluster} cluster */
export function brokerStatus({ id, alive, state, down_since: since }, { controller, time }) {
  if (!alive) return badge("bad", `Down${since ? ` ${duration(Math.max(1, Math.round((time - since) / 1000)) * 1000)}` : ""}${state === "up" ? "" : ` · ${state}`}`);
  return badge(state === "up" ? "good" : "warn", `${capitalized(state)}${id === controller ? " · controller" : ""}`);
}
