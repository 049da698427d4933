// Puts the broker's verdict on a consumer group into words.

import { h, notice } from "./dom.js";
import { amount, dateTime, longDuration, plural } from "./format.js";

/** @import { GroupLag } from "./types.js" */

/** @param {"good" | "warn" | "bad" | "plain"} tone @param {string} finding @param {string} reason */
const say = (tone, finding, reason) => notice(tone, h("strong", {}, finding), ` ${reason}`);

/** @param {GroupLag} lag */
function verdict({ total, progress }) {
  const records = `${total.upper_bound ? "Up to " : ""}${plural(total.known_lag, "record")}`;
  const { consumed_per_second: consumed, produced_per_second: produced } = progress;
  const rates = consumed === null ? "" : `It consumes ${amount(consumed)} records per second${produced === null ? "" : `, and producers write ${amount(produced)}`}.`;
  const expiry = total.expires_at_ms === null ? "" : ` Its oldest unread record expires at ${dateTime(total.expires_at_ms)}.`;

  switch (progress.status) {
    case "unknown":
      return total.unavailable
        ? say("bad", "Its lag is not known.", `The leader of ${plural(total.unavailable, "partition")} does not respond.`)
        : say("warn", "Its lag is not known.", `It has not committed in ${plural(total.uncommitted, "partition")} with records. In the others, it is ${records.toLowerCase()} behind.${expiry}`);
    case "no_offsets": return say("plain", "It has not committed an offset yet.", "Lag appears with the first commit.");
    case "redrive": return say("plain", "It records the progress of redrives.", "Its lag counts the dead letters from the first that was not redriven.");
    case "caught_up": return say("good", "Caught up.", "It has consumed every record.");
    // The notices of the loss and of the pause explain these.
    case "lost_records":
    case "possibly_lost":
    case "paused": return null;
    case "no_members": return say("warn", `${records} waiting, and no members.`, `The lag remains until a consumer joins the group.${expiry}`);
    case "keeps_rebalancing": return say("warn", "It keeps rebalancing.", `${progress.rebalances} recent rebalances have interrupted its members; their causes are below.`);
    case "rebalancing": return say("warn", "It is rebalancing.", "Its members continue once they have their new partitions.");
    case "not_committing": return say("warn", "It is not committing offsets.", `Its members are connected, so they may be stuck on a record, or commit rarely.${expiry}`);
    case "keeping_up": return say("good", "Keeping up.", rates);
    case "not_catching_up": return say("warn", "Behind, and not catching up.", `${rates}${expiry}`);
    case "catching_up": return say("good", `Catching up, in about ${longDuration(progress.catch_up_ms ?? 0)}.`, rates);
    case "falling_behind": return say("warn", `Falling behind by ${amount(progress.growth_per_second)} records per second.`, `${rates} At this rate it never catches up. ${progress.advice}.${expiry}`);
    default: return say("plain", `${records} behind, with no clear trend.`, rates);
  }
}

/** @param {GroupLag} lag */
export const diagnosis = (lag) => [
  lag.total.lost > 0 && say("bad", `It has lost ${lag.total.lost_upper_bound ? "up to " : ""}${plural(lag.total.lost, "record")}.`, "They were deleted before it read them."),
  lag.total.possibly_lost > 0 && say("warn", "It may have lost records.", `It had not reached ${plural(lag.total.possibly_lost, "deleted offset")}, which held either records or transaction markers.`),
  verdict(lag),
];
