// Compares two texts line by line, in bounded time and memory, and shows the differences.

import { h, notice, span } from "./dom.js";
import { count, plural, printable } from "./format.js";

/** @import { Child } from "./types.js" */
/** @typedef {{ before?: number, after?: number, text: string }} Line Its numbers in the two texts. A removed or added line has only one. */

/** The search for the fewest changes ends after this many edits or comparisons. It needs 2 × MAX_EDITS² bytes. */
const [MAX_EDITS, MAX_COMPARISONS] = [2000, 20e6];
/** How many lines, and how many characters of each, are shown. */
const [MAX_LINES, MAX_WIDTH] = [2000, 1000];
/** The number of unchanged lines around a change. */
const CONTEXT = 3;

/**
 * Finds a longest common subsequence with Myers' algorithm, or returns null if that exceeds the limits.
 * @param {number[]} a @param {number[]} b @returns {[number, number][] | null} Pairs of indexes, in order.
 */
function commonSubsequence(a, b) {
  /** @type {Int32Array[]} `reach[edits][at]` is how far into `a` a path gets with `at` removals among its `edits`. */
  const reach = [];
  const isAddition = (/** @type {number} */ edits, /** @type {number} */ at) => at === 0 || (at < edits && reach[edits - 1][at - 1] < reach[edits - 1][at]);
  const startOf = (/** @type {number} */ edits, /** @type {number} */ at) => (edits === 0 ? 0 : isAddition(edits, at) ? reach[edits - 1][at] : reach[edits - 1][at - 1] + 1);
  /** @param {number} edits @param {number} at */
  function pathTo(edits, at) {
    /** @type {[number, number][]} */
    const pairs = [];
    for (; edits >= 0; edits--) {
      for (let x = reach[edits][at] - 1, start = startOf(edits, at); x >= start; x--) pairs.push([x, x + edits - 2 * at]);
      if (!isAddition(edits, at)) at--;
    }
    return pairs.reverse();
  }
  for (let edits = 0, comparisons = 0; edits <= MAX_EDITS; edits++) {
    reach.push(new Int32Array(edits + 1));
    for (let at = 0; at <= edits; at++) {
      let x = startOf(edits, at);
      let y = x + edits - 2 * at;
      for (; x < a.length && y < b.length && a[x] === b[y]; x++, y++) comparisons++;
      reach[edits][at] = x;
      if (x >= a.length && y >= b.length) return pathTo(edits, at);
      if (comparisons > MAX_COMPARISONS) return null;
    }
  }
  return null;
}

/**
 * Merges the lines of two texts. If they differ too much, all lines from the first difference to the last count as
 * changed, and `isMinimal` is false.
 * @param {string[]} before @param {string[]} after
 */
export function compare(before, after) {
  const shorter = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shorter && before[head] === after[head]) head++;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  const [a, b] = [before, after].map((lines) => lines.slice(head, lines.length - tail));
  // Only the lines that occur in both texts take part in the search, as numbers.
  const [inA, inB] = [new Map(a.map((text, at) => [text, at])), new Set(b)];
  const [left, right] = [a.flatMap((text, at) => (inB.has(text) ? at : [])), b.flatMap((text, at) => (inA.has(text) ? at : []))];
  const pairs = commonSubsequence(left.map((at) => inA.get(a[at]) ?? 0), right.map((at) => inA.get(b[at]) ?? 0));

  /** @type {Line[]} */
  const lines = [];
  let [x, y] = [0, 0];
  /** @param {number} toX @param {number} toY @param {number} unchanged */
  function advance(toX, toY, unchanged) {
    while (x < toX) lines.push({ text: before[x], before: ++x });
    while (y < toY) lines.push({ text: after[y], after: ++y });
    while (x < toX + unchanged) lines.push({ text: before[x], before: ++x, after: ++y });
  }
  advance(0, 0, head);
  for (const [from, to] of pairs ?? []) advance(head + left[from], head + right[to], 1);
  advance(before.length - tail, after.length - tail, tail);
  return { lines, isMinimal: pairs !== null };
}

/** @param {Line} line */
const isChanged = ({ before, after }) => !before || !after;

/** @param {Line} line */
function row({ before, after, text }) {
  const [style, sign, word] = !before ? ["good", "+", "Added: "] : !after ? ["bad", "−", "Removed: "] : ["", "", ""];
  const rest = text.length > MAX_WIDTH && span("absent", ` and ${plural(text.length - MAX_WIDTH, "more character")}`);
  return h("div", { class: style },
    [before, after, sign].map((it) => h("span", { class: "margin", "aria-hidden": "true" }, String(it ?? ""))),
    h("code", {}, word && span("hidden", word), printable(text.slice(0, MAX_WIDTH)), rest));
}

/** The changed lines with their context, or null if there are none. @param {string} name @param {string[]} before @param {string[]} after @returns {Child} */
export function differences(name, before, after) {
  const { lines, isMinimal } = compare(before, after);
  const changed = lines.filter(isChanged);
  if (!changed.length) return null;
  const added = changed.filter((it) => it.after).length;
  /** @type {Child[]} */
  const rows = [];
  let [next, shown] = [0, 0];
  /** @param {number} to */
  function skip(to) {
    if (to > next) rows.push(h("p", { class: "faint" }, plural(to - next, "unchanged line")));
    next = Math.max(next, to);
  }
  for (let at = 0; at < lines.length && rows.length < MAX_LINES; at++) {
    if (!isChanged(lines[at])) continue;
    skip(at - CONTEXT);
    for (; next <= at + CONTEXT && next < lines.length; next++) {
      rows.push(row(lines[next]));
      if (isChanged(lines[next])) shown++;
    }
  }
  if (shown === changed.length) skip(lines.length);
  return [
    h("p", {}, `${plural(added, "line")} added, ${count(changed.length - added)} removed`),
    !isMinimal && notice("plain", "The texts differ too much to be matched line by line, so everything from the first difference to the last counts as changed."),
    h("div", { class: "diff", tabindex: 0, role: "group", "aria-label": name }, rows),
    shown < changed.length && notice("plain", `These are the first ${count(shown)} of ${count(changed.length)} changed lines. Download both versions to compare the rest.`),
  ];
}
