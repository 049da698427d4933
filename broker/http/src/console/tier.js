// What the pages of the brokers and of a topic show about the bucket.

import { cluster, now, read } from "./api.js";
import { badge, card, h, link, path, span } from "./dom.js";
import { count, duration, NONE, printable, size, sum } from "./format.js";
import { live } from "./live.js";
import { table } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Child, Tier, TierPartition } from "./types.js" */

const SHOWN_PROBLEMS = 10;

/**
 * Keeps the status current, apart from the page's own data, so that a slow node does not delay that.
 * @param {AbortSignal} signal @param {string} to @param {() => void} changed @returns {() => Tier | null}
 */
export function watchTier(signal, to, changed) {
  /** @type {Tier | null} */
  let current = null;
  /** @param {AbortSignal} signal @returns {Promise<Tier | null>} */
  const load = async (signal) => ((await cluster()).has_bucket ? read(to, { signal }).catch(() => null) : null);
  live(signal, load, (tier) => {
    if (tier !== current) {
      current = tier;
      changed();
    }
    return null;
  });
  return () => current;
}

/** A total is unknown if a part is. @param {Tier} tier @param {"remote_bytes" | "local_bytes" | "pending_bytes"} field */
const total = ({ partitions }, field) => (partitions.some((it) => it[field] === null) ? NONE : size(sum(partitions, (it) => it[field])));

/** The badge of the worst problem, if there is one. @param {Tier} tier */
function problemBadge({ partitions, problems, paused }) {
  const has = (/** @type {string} */ state) => partitions.some((it) => it.state === state);
  if (has("conflict")) return badge("bad", "Conflict");
  if (has("failing") || (problems.length && !paused)) return badge("bad", "Failing");
  if (paused) return badge("warn", "Paused");
  return has("unknown") ? badge("warn", "Unknown") : null;
}

/** @param {number | null} localBytes @param {Tier | null} tier The status of one topic. @returns {Record<string, Child>} */
export function sizeFigures(localBytes, tier) {
  if (!tier?.partitions.length) return { Size: size(localBytes) };
  return { "Local size": size(localBytes), "In the bucket": span("inline", total(tier, "remote_bytes"), problemBadge(tier)) };
}

/** @param {Tier} tier */
export function bucketCard(tier) {
  /** @type {Column<Tier>[]} */
  const columns = [
    { title: "URL", style: "wide", cell: (it) => printable(it.url ?? NONE) },
    { title: "State", cell: (it) => problemBadge(it) ?? (it.read_only ? badge("plain", "Read-only clone") : badge("good", "Uploading")) },
    { title: "In the bucket", style: "number", cell: (it) => total(it, "remote_bytes") },
    { title: "On the leaders", style: "number", cell: (it) => total(it, "local_bytes") },
    { title: "Not uploaded", style: "number", cell: (it) => total(it, "pending_bytes") },
    { title: "Age of metadata", style: "number", cell: ({ metadata_uploaded_ms: ms }) => duration(ms && Math.max(0, now() - ms)) },
  ];
  /** @param {TierPartition} it */
  const describe = (it) => [link(path`topics/${it.topic}`, `${it.topic}-${it.partition}`), `: ${printable(it.problem ?? "")}`];
  const failed = tier.partitions.filter((it) => it.problem !== null && it.state !== "paused");
  const faulty = tier.paused ? tier.silent_nodes : tier.problems.concat(tier.silent_nodes);
  const pause = tier.paused && h("footer", { class: "warn" }, span("", "Uploads are paused until ", h("code", {}, "alluvium tier resume"), "."));
  const lines = [...faulty.map((it) => `Broker ${it.node}: ${printable(it.problem)}`), ...failed.slice(0, SHOWN_PROBLEMS).map(describe)];
  const aside = failed.length > SHOWN_PROBLEMS && span("faint", `${SHOWN_PROBLEMS} of ${count(failed.length)} partitions with a problem`);
  return card("Bucket", aside, table("Bucket", columns, [tier]), pause, lines.map((it) => h("footer", { class: "bad" }, span("", it))));
}
