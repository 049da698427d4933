// The dialog that creates a mirror. It first shows what will be copied.

import { read, send } from "./api.js";
import { askWithPreview, checkbox, choice, field, row, textField } from "./dialog.js";
import { h, notice, path } from "./dom.js";
import { capitalized, count, label, plural, printable } from "./format.js";
import { understand } from "./grammar.js";
import { go } from "./route.js";

/** @import { Api } from "./types.js" */
/** @typedef {Api["MirrorPlan"]} Plan */

const SHOWN_LINES = 8;

/** @param {"warn" | "bad"} tone @param {string[]} lines */
export function notices(tone, lines) {
  const shown = lines.slice(0, SHOWN_LINES).map((line) => notice(tone, capitalized(printable(line))));
  return [shown, lines.length > SHOWN_LINES && notice(tone, `And ${count(lines.length - SHOWN_LINES)} more.`)];
}

/** @param {string[]} names */
const listed = (names) => names.slice(0, SHOWN_LINES).map(label).join(", ") + (names.length > SHOWN_LINES ? ", …" : "");

/** @param {Record<string, string>} values @returns {Promise<Record<string, string>>} */
async function settingsOf(values) {
  const usesSasl = values.protocol.startsWith("SASL");
  const usesTokens = usesSasl && values.mechanism === "OAUTHBEARER";
  const all = [
    ["bootstrap.servers", values.source.trim()],
    ["topics", values.topics.trim()],
    ["groups", values.groups.trim()],
    ["start.position", values.start.trim() && (await understand("position", values.start)).value],
    ["acls.enable", values.acls && "true"],
    ["security.protocol", values.protocol],
    ["sasl.mechanism", usesSasl && values.mechanism],
    [usesTokens ? "sasl.oauthbearer.client.credentials.client.id" : "sasl.username", usesSasl && values.user],
    [usesTokens ? "sasl.oauthbearer.client.credentials.client.secret" : "sasl.password", usesSasl && values.password],
    ["sasl.oauthbearer.token.endpoint.url", usesTokens && values.endpoint.trim()],
    ["ssl.truststore.certificates", values.protocol.endsWith("SSL") && values.ca.trim()],
  ];
  const settings = Object.fromEntries(all.filter(([, value]) => value));

  for (const [index, line] of values.settings.split("\n").entries()) {
    if (!line.trim()) continue;
    const [, name, value] = /^\s*([^=\s]+)\s*=(.*)$/.exec(line) ?? [];
    // The line may hold a secret, so the message does not quote it.
    if (!name) throw new Error(`Line ${index + 1} of the other settings is not NAME=VALUE.`);
    settings[name] = value.trim();
  }
  return settings;
}

/** @param {Plan} plan */
function planContent({ topics, groups, warnings }) {
  const copied = topics.filter((topic) => topic.problem === null).map((topic) => topic.name);
  const skipped = topics.filter((topic) => topic.problem !== null).map((topic) => `Topic ${topic.name} cannot be copied: ${topic.problem}`);
  const summary = `The mirror copies ${plural(copied.length, "topic")} and the offsets of ${plural(groups.length, "group")}`;
  return [notice("plain", copied.length ? `${summary}: ${listed(copied)}` : `${summary}.`), notices("bad", skipped), notices("warn", warnings)];
}

/** The fields for TLS and SASL, of which only those show that the chosen protocol uses. */
function securityFields() {
  const protocol = choice("Security protocol", "protocol", ["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"]);
  const sasl = h("div", {}, h("div", { class: "stack" },
    row(choice("SASL mechanism", "mechanism", ["SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN", "OAUTHBEARER"]), field("Token endpoint", "endpoint", { placeholder: "only for OAUTHBEARER" })),
    row(field("User or client ID", "user"), field("Password or client secret", "password", { type: "password", autocomplete: "new-password" }))));
  const tls = h("div", {}, textField("CA certificate", "ca", "", { placeholder: "the nodes' trust stores" }, "As PEM text"));
  const reveal = () => {
    const chosen = protocol.querySelector("select")?.value ?? "";
    sasl.hidden = !chosen.startsWith("SASL");
    tls.hidden = !chosen.endsWith("SSL");
  };
  protocol.addEventListener("change", reveal);
  reveal();
  return [protocol, sasl, tls];
}

export function newMirror() {
  const content = [
    row(field("Name", "mirror", { required: true }), field("Source", "source", { required: true, placeholder: "HOST:PORT" })),
    row(field("Topics", "topics", { placeholder: "all" }, "Regular expressions, with commas"), field("Groups", "groups", { placeholder: "all" })),
    field("Copy from", "start", { placeholder: "start" }, "start, end, a local time such as 2026-02-14 08:00, or 2d ago"),
    securityFields(),
    checkbox("Follow the source's ACLs", { name: "acls" }),
    textField("Other settings", "settings", "", { placeholder: "topics.exclude=scratch-.*" }, "One NAME=VALUE per line"),
  ];
  askWithPreview("New mirror", content, async (values) => {
    const name = values.mirror.trim();
    const body = { settings: await settingsOf(values) };
    /** @type {Plan} */
    const plan = await read(path`mirrors/${name}?dry_run=true`, { method: "PUT", body });
    async function run() {
      await send("PUT", path`mirrors/${name}`, body);
      go(path`mirrors/${name}`);
      return `Mirror ${name} was created.`;
    }
    return { content: planContent(plan), action: "Create", tone: "primary", run };
  });
}
