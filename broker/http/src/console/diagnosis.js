// Explains why a consumer group is behind, and when it will have caught up.

import { h, notice } from "./dom.js";
import { amount, count, label, longDuration, plural, sum } from "./format.js";
import { recentMean, trendOf } from "./groups.js";

/** @import { ClusterEvent, Group, History } from "./types.js" */

/** This many rebalances within the period keep a group from working. */
const [STORM_REBALANCES, STORM_MS] = [5, 120_000];
const PAUSE_CAUSE = /paused or resumed/;
/** Members have this long to commit after a pause has begun or ended. */
const FIRST_COMMIT_MS = 15_000;

/**
 * The pause's own notice explains the lag of paused partitions, so this covers only the others.
 * @param {string} name @param {Group} group @param {History} history @param {ClusterEvent[]} rebalances @param {number} now
 */
export function diagnosis(name, { state, members, partitions: all, pauses }, history, rebalances, now) {
  const partitions = all.filter(({ paused }) => !paused);
  /** @param {"good" | "warn" | "bad" | "plain"} tone @param {string} finding @param {string} reason */
  const say = (tone, finding, reason) => notice(tone, h("strong", {}, finding), ` ${reason}`);
  const series = history.groups.find((it) => it.name === name);
  const [lag, trend] = [sum(partitions, (it) => it.lag), trendOf(history, name)];
  const [consumed, produced] = [recentMean(history, series?.consumed), sum(history.topics, (topic) => recentMean(history, topic.records_in))];
  const rates = `It consumes ${amount(consumed)} records per second, and producers write ${amount(produced)}.`;

  const unknown = all.filter((it) => it.lag === null).length;
  if (unknown) return say("bad", "Its lag is not known.", `The leader of ${plural(unknown, "partition")} does not respond.`);
  if (pauses?.length && !lag) return null;
  if (!partitions.length) return say("plain", "It has not committed an offset yet.", "Lag appears with the first commit.");
  if (state === "Empty" && name.endsWith(".redrive")) return say("plain", "It records the progress of redrives.", "Its lag counts the dead letters from the first that was not redriven.");
  if (!lag) return say("good", "Caught up.", "It has consumed every record.");
  if (state === "Empty") return say("warn", `${plural(lag, "record")} waiting, and no members.`, "The lag remains until a consumer joins the group.");
  // An operator asked for the rebalances that pauses and live seeks cause.
  const storm = rebalances.filter(({ time, message }) => now - time < STORM_MS && !PAUSE_CAUSE.test(message)).length;
  if (storm >= STORM_REBALANCES) return say("warn", "It keeps rebalancing.", `${storm} rebalances within ${longDuration(STORM_MS)} have interrupted its members; their causes are below.`);
  if (state !== "Stable") return say("warn", "It is rebalancing.", "Its members continue once they have their new partitions.");
  if (trend === "unmeasured") return say("plain", `${plural(lag, "record")} behind.`, "There are too few measurements for a trend.");
  const pausedAt = rebalances.find(({ message }) => PAUSE_CAUSE.test(message))?.time ?? 0;
  if (!consumed && now - pausedAt < FIRST_COMMIT_MS) return say("plain", `${plural(lag, "record")} behind.`, "Its members have not committed since a pause began or ended.");
  if (!consumed) return say("warn", "It is not committing offsets.", "Its members are connected, so they may be stuck on a record, or commit rarely.");
  // The history does not tell paused partitions from the others.
  if (pauses?.length) return say("plain", `${plural(lag, "record")} behind in the other partitions.`, rates);
  if (typeof trend !== "number") {
    if (lag <= 60 * consumed) return say("good", "Keeping up.", rates);
    return trend === "level" ? say("warn", "Behind, and not catching up.", rates) : say("plain", `${plural(lag, "record")} behind, with no clear trend.`, rates);
  }
  if (trend < 0) return say("good", `Catching up, in about ${longDuration((lag / -trend) * 1000)}.`, rates);

  const worst = partitions.reduce((most, it) => ((it.lag ?? 0) > (most.lag ?? 0) ? it : most));
  const owner = members.find((it) => Object.hasOwn(it.assignment, worst.topic) && it.assignment[worst.topic].includes(worst.partition));
  const advice = partitions.length > 2 && (worst.lag ?? 0) > 0.7 * lag
    ? `Most of the lag is in ${worst.topic}-${worst.partition}, which ${owner ? `${label(owner.client)} on ${owner.host}` : "no member"} reads.`
    : members.length && members.length < partitions.length
      ? `It has ${plural(members.length, "member")} for ${count(partitions.length)} partitions, so more members would share the work.`
      : "To share the work among more members, the topic needs more partitions.";
  return say("warn", `Falling behind by ${amount(trend)} records per second.`, `${rates} At this rate it never catches up. ${advice}`);
}
