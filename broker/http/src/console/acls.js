// The ACLs: their list, the dialogs that create them, and the check of what a user may do.

import { ApiError, read, send } from "./api.js";
import { ask, checkbox, choice, field, form, row } from "./dialog.js";
import { badge, button, card, empty, h, notice, replace, search, span } from "./dom.js";
import { capitalized, label, printable } from "./format.js";
import { remember } from "./route.js";
import { listing, selected } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Acl, Acls, Api, Page, View } from "./types.js" */

const OPERATIONS = ["read", "write", "create", "delete", "alter", "describe", "describe-configs", "alter-configs", "cluster-action", "idempotent-write", "all"];
const RESOURCES = ["topic", "group", "transactional-id", "cluster"];

/** @param {string} user */
const principalOf = (user) => (/^(User|Group):/.test(user) ? user : `User:${user}`);

/** @param {AbortSignal} signal @returns {Promise<Acl[] | null>} Null if ACLs are not enabled. */
export const readAcls = (signal) =>
  read("acls", { signal }).then((/** @type {Acls} */ it) => it.acls, (error) => (error instanceof ApiError && error.code === "SECURITY_DISABLED" ? null : Promise.reject(error)));

/** @param {Acl} acl */
export const resourceOf = ({ resource_type: type, name, pattern }) => (type === "cluster" ? type : `${type} ${label(name)}${pattern === "prefixed" ? "*" : ""}`);

/** @param {Acl} acl */
const described = (acl) => `${acl.permission} ${label(acl.principal)} to ${acl.operation} ${resourceOf(acl)}${acl.host === "*" ? "" : ` from ${label(acl.host)}`}`;

/** A name that ends in `*` is a prefix, as on the command line. @param {string} type @param {string} text */
const resource = (type, text, name = text.trim()) =>
  type === "cluster" ? { resource_type: type } : { resource_type: type, ...(/.\*$/.test(name) ? { name: name.slice(0, -1), pattern: "prefixed" } : { name }) };

/** Asks once more if a change would lock somebody out, and fails unless the user agrees. @param {object} change */
export async function confirmLockouts(change) {
  /** @type {Api["Lockouts"]} */
  const { warnings } = await read("lockouts/preview", { method: "POST", body: change }).catch((error) => {
    // The change itself reports invalid input. ACLs may deny the preview.
    if (error instanceof ApiError && error.status >= 400 && error.status < 500) return { warnings: [] };
    throw error;
  });
  if (!warnings.length) return;

  const lines = warnings.map((warning) => notice("warn", `${capitalized(printable(warning))}.`));
  await new Promise((resolve, reject) => {
    const element = ask("Access may be lost", lines, "Continue anyway", async () => resolve(undefined), "danger");
    element.addEventListener("close", () => reject(new Error("Nothing was changed.")));
  });
}

/** @param {object[]} acls */
async function createAcls(acls) {
  await confirmLockouts({ create_acls: acls });
  await send("POST", "acls", { acls });
}

/** Grants what a producer or a consumer of a topic needs. @param {string} [user] */
export function grant(user) {
  const content = [
    field("User", "user", { required: true, value: user }, "Or Group:NAME for a directory group."),
    field("Topic", "topic", { required: true, autofocus: Boolean(user) }, "End the name with * to grant every topic that begins with it."),
    row(checkbox("May produce", { name: "write", checked: true }), checkbox("May consume", { name: "read" })),
    field("Consumer group or queue", "group", { placeholder: "none" }, "A consumer needs its group too, unless it assigns partitions itself."),
  ];
  ask("Grant a topic", content, "Grant", async (it) => {
    if (!it.write && !it.read) throw new Error("Choose whether the user may produce, consume or both.");
    const acls = [
      ...["write", "read"].filter((operation) => it[operation]).map((operation) => ({ operation, ...resource("topic", it.topic) })),
      ...(it.group.trim() ? [{ operation: "read", ...resource("group", it.group) }] : []),
    ];
    await createAcls(acls.map((acl) => ({ ...acl, principal: principalOf(it.user) })));
    return `${label(it.user)} was granted ${label(it.topic)}.`;
  });
}

function newAcl() {
  const content = [
    row(field("User", "user", { required: true }, "* is everyone, and Group:NAME a directory group."), choice("Permission", "permission", ["allow", "deny"])),
    row(choice("Operation", "operation", OPERATIONS), choice("Resource type", "type", RESOURCES)),
    row(field("Resource name", "name", {}, "End it with * for a prefix."), field("From address", "host", { placeholder: "any" })),
  ];
  ask("New ACL", content, "Create", async ({ user, permission, operation, type, name, host }) => {
    await createAcls([{ principal: principalOf(user), permission, operation, host: host.trim() || "*", ...resource(type, name) }]);
    return "The ACL was created.";
  });
}

/** @param {Acl} acl */
function remove(acl) {
  const run = async () => {
    await confirmLockouts({ delete_acls: [acl] });
    await send("DELETE", `acls${search(acl)}`);
    return "The ACL was deleted.";
  };
  ask("Delete this ACL?", h("p", {}, `${capitalized(described(acl))}.`), "Delete ACL", run, "danger");
}

/** @param {Page} page @returns {View} */
export function aclsView(page) {
  /** @type {Column<Acl>[]} */
  const columns = [
    { title: "Principal", style: "name", cell: (it) => label(it.principal) },
    { title: "Permission", cell: (it) => badge(it.permission === "allow" ? "good" : "bad", capitalized(it.permission)) },
    { title: "Operation", cell: (it) => it.operation },
    { title: "Resource", style: "wide", cell: resourceOf },
    { title: "From", cell: (it) => (it.host === "*" ? span("faint", "any address") : label(it.host)) },
    { title: "Actions", style: "actions", cell: (it) => button("Delete", () => remove(it), { "aria-label": `Delete: ${described(it)}` }) },
  ];
  const actions = [button("New ACL", newAcl, { hidden: true }), button("Grant a topic", () => grant(), { class: "primary", hidden: true })];
  const list = listing(page, {
    name: "ACLs",
    async load(selection, signal) {
      const acls = await readAcls(signal);
      for (const action of actions) action.hidden = acls === null;
      return { ...selected(acls ?? [], selection, described), data: acls !== null };
    },
    columns: () => columns,
    key: (it) => JSON.stringify(it),
    empty: (isEnabled) =>
      isEnabled
        ? empty("No ACLs yet", "Choose Grant a topic to let a user produce or consume.")
        : empty("ACLs are not enabled", "Every client may do everything. To enable them, start the brokers with", h("code", {}, "--secure")),
  });
  return { content: list.content, actions };
}

/** @param {Page} page @returns {View} */
export function checkView(page) {
  const [{ query }, result] = [page, h("div", { role: "status" })];
  const fields = row(
    field("User", "user", { required: true, value: query.user }),
    field("Directory groups", "groups", { placeholder: "none", value: query.groups }),
    choice("Operation", "operation", OPERATIONS.slice(0, -1), query.operation),
    choice("Resource type", "type", RESOURCES, query.type),
    field("Resource name", "name", { value: query.name }),
    field("From address", "host", { placeholder: "any", value: query.host }),
  );
  const element = form(fields, h("button", { class: "primary" }, "Check"), async (values) => {
    const { user, groups, operation, type, name, host } = values;
    remember(page, values);
    const access = { principal: principalOf(user), member_of: groups.trim(), operation, resource_type: type, name: type !== "cluster" && name.trim(), host: host.trim() };
    /** @type {Api["Decision"]} */
    const { allowed, rule } = await read(`acls/check${search(access)}`);
    replace(result, notice(allowed ? "good" : "bad", h("strong", {}, allowed ? "Allowed." : "Denied."), " Deciding rule: ", h("code", {}, label(rule))));
  });
  element.addEventListener("input", () => replace(result, null));
  if (query.user) queueMicrotask(() => element.requestSubmit());
  return { content: card("May this user do that?", null, h("div", { class: "stack padded" }, element, result)) };
}
