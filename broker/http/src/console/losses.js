// What an action would lose, in the broker's words, which the command line shows too.

import { read } from "./api.js";
import { ask, confirmByName, dialog, whenLoaded } from "./dialog.js";
import { h, notice } from "./dom.js";
import { capitalized, dateTime, printable } from "./format.js";

/** @import { Api, Child } from "./types.js" */

/** Shows the instants in a sentence in the browser's time zone. @param {string} text */
const withLocalTimes = (text) => text.replace(/\d{4}-\d\d-\d\dT\d\d:[\d:.]+Z/g, (instant) => dateTime(Date.parse(instant)));

/**
 * A notice for each loss, and one on whether the changes can be undone. There are none if nothing is lost.
 * @param {object[]} changes As `POST /v1/preview` takes them. @returns {Promise<{ notices: HTMLElement[], isRefused: boolean }>}
 */
export async function previewLosses(changes) {
  /** @type {Api["LossPreview"]} */
  const { lines, undo } = await read("preview", { method: "POST", body: { changes } });
  const isRefused = undo?.outcome === "refused";
  const notices = lines.map((line) => notice("warn", capitalized(printable(line))));
  if (undo) notices.push(notice(isRefused ? "bad" : undo.outcome === "undoable" ? "plain" : "warn", withLocalTimes(printable(undo.text))));
  return { notices, isRefused };
}

/** For changes that the broker does not refuse in its preview. @param {object[]} changes */
export const lossNotices = async (changes) => (await previewLosses(changes)).notices;

/**
 * Like `confirmByName`, and shows the losses of `changes` below the consequence. What the broker would refuse cannot be confirmed.
 * @param {object[]} changes @param {string} title @param {string} name @param {Child} consequence @param {string} action
 * @param {() => Promise<string | void>} run
 */
export function confirmLoss(changes, title, name, consequence, action, run) {
  whenLoaded(title, previewLosses(changes), ({ notices, isRefused }) => {
    if (isRefused) dialog(title, h("div", { class: "stack" }, notices));
    else confirmByName(title, name, [consequence, notices], action, run);
  });
}

/**
 * Runs an action at once if it loses nothing. Otherwise, opens a dialog that asks first.
 * @param {object[]} changes @param {string} title @param {string} action @param {() => Promise<string>} run
 * @returns {Promise<string | void>}
 */
export async function runUnlessLossy(changes, title, action, run) {
  const losses = await lossNotices(changes);
  if (!losses.length) return run();
  ask(title, losses, action, run, "danger");
}
