// What an action would lose, in the broker's words, which the command line shows too.

import { read } from "./api.js";
import { ask, confirmByName, whenLoaded } from "./dialog.js";
import { notice } from "./dom.js";
import { printable } from "./format.js";

/** @import { Api, Child } from "./types.js" */

/**
 * A notice for each loss. There are none if nothing is lost.
 * @param {object[]} changes As `POST /v1/preview` takes them. @returns {Promise<HTMLElement[]>}
 */
export async function lossNotices(changes) {
  /** @type {Api["LossPreview"]} */
  const preview = await read("preview", { method: "POST", body: { changes } });
  return preview.lines.map((line) => notice("warn", printable(line[0].toUpperCase() + line.slice(1))));
}

/**
 * Like `confirmByName`, and shows the losses of `changes` below the consequence.
 * @param {object[]} changes @param {string} title @param {string} name @param {Child | Promise<string>} consequence @param {string} action
 * @param {() => Promise<string | void>} run
 */
export function confirmLoss(changes, title, name, consequence, action, run) {
  whenLoaded(title, Promise.all([consequence, lossNotices(changes)]), (content) => confirmByName(title, name, content, action, run));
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
