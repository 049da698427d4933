// Finds the direction of a lag that rises and falls with each commit. The CLI's `direction.rs` has the same rules.

const MIN_MEASUREMENTS = 6;
/** The records of this many seconds are no more than what lies between two commits. */
const COMMIT_SECONDS = 6;
/** A lag is level if it changes by no more than this share of what is consumed. */
const LEVEL_SHARE = 0.05;

/** @param {number[]} values */
const total = (values) => values.reduce((sum, value) => sum + value, 0);

/**
 * Compares the first and the last third of a period's measurements. A number is the lag's growth in records per second.
 * @param {(number | null)[]} period @param {number} consumed Records per second. @param {number} stepMs
 * @returns {number | "unmeasured" | "unclear" | "level"}
 */
export function directionOf(period, consumed, stepMs) {
  // The history has a gap where the group's partitions changed, and the lags on its two sides are not comparable.
  const measured = period.slice(0, period.findLastIndex((lag) => lag !== null) + 1);
  const lags = measured.slice(measured.lastIndexOf(null) + 1).map(Number);
  if (lags.length < MIN_MEASUREMENTS) return "unmeasured";
  if (lags.every((lag) => lag <= COMMIT_SECONDS * consumed)) return "unclear";

  const third = Math.floor(lags.length / 3);
  const distance = lags.length - third;
  const change = (total(lags.slice(distance)) - total(lags.slice(0, third))) / third;
  const growth = change / ((distance * stepMs) / 1000);

  // A single commit or a single burst of records makes no trend.
  const largestStep = Math.max(...lags.slice(1).map((lag, at) => Math.abs(lag - lags[at])));
  if (Math.abs(change) > largestStep) return growth;
  return lags.length === period.length && Math.abs(growth) <= LEVEL_SHARE * consumed ? "level" : "unclear";
}
