// The Security page, and its tabs for users and quotas.

import { aclsView, checkView, confirmLockouts, grant, readAcls, resourceOf } from "./acls.js";
import { read, send } from "./api.js";
import { ask, choice, confirmByName, field, row, whenLoaded } from "./dialog.js";
import { button, empty, h, link, notice, path, span } from "./dom.js";
import { byteRate, label, rate } from "./format.js";
import { plainSetting } from "./grammar.js";
import { routesOfUser } from "./forwarding.js";
import { tabs } from "./route.js";
import { listing, selected } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Acl, Api, Page, Quota, Quotas, View } from "./types.js" */
/** @typedef {Api["ListedUser"]} User */

const passwordField = () => field("Password", "password", { type: "password", required: true, autocomplete: "new-password" });

function newUser() {
  ask("New user", [field("Name", "user", { required: true }), passwordField()], "Create", async ({ user, password }) => {
    await send("POST", "users", { name: user, password });
    return `User ${label(user)} was created.`;
  });
}

/** @param {User} user @param {boolean} hasAcls */
function userActions({ name }, hasAcls) {
  const to = path`users/${name}`;
  const changePassword = () =>
    ask(`Change the password of ${label(name)}`, passwordField(), "Save", async ({ password }) => {
      await confirmLockouts({ change_password: name });
      await send("PATCH", to, { password });
      return "The password was changed.";
    });
  const question = `Delete user ${label(name)}?`;
  const consequence = "Its connections are closed, and its allow ACLs are deleted. Its deny ACLs and quotas stay.";
  const remove = () =>
    whenLoaded(question, routesOfUser(name), (routes) =>
      confirmByName(question, name, [consequence, routes], "Delete user", async () => {
        await confirmLockouts({ delete_user: name });
        await send("DELETE", to);
        return `User ${label(name)} was deleted.`;
      }));
  return Object.entries({ ...(hasAcls && { "Grant a topic": () => grant(name) }), "Change password": changePassword, Delete: remove })
    .map(([text, click]) => button(text, click, { "aria-label": `${text}: ${label(name)}` }));
}

/** @param {Page} page @returns {View} */
function usersView(page) {
  /** @param {User} user @param {Acl[] | null} acls */
  const access = ({ name }, acls) => {
    const own = acls?.filter((it) => it.principal === `User:${name}`) ?? [];
    const listed = own.slice(0, 3).map((it) => `${it.permission === "deny" ? "deny " : ""}${it.operation} ${resourceOf(it)}`).join(", ");
    const text = own.length > 3 ? `${listed} and ${own.length - 3} more` : listed;
    return own.length ? link(path`security/acls?filter=${`User:${name} `}`, text) : span("faint", "none");
  };
  const list = listing(page, {
    name: "Users",
    async load(selection, signal) {
      /** @type {[Api["Users"], Acl[] | null, Api["Session"]]} */
      const [{ users }, acls, session] = await Promise.all([read("users", { signal }), readAcls(signal), read("session", { signal })]);
      return { ...selected(users, selection, (it) => it.name), data: { acls, isOpen: session.user === null } };
    },
    /** @returns {(Column<User> | false)[]} */
    columns: ({ acls }) => [
      { title: "User", style: "name", cell: (it) => h("strong", {}, label(it.name)) },
      { title: "Mechanisms", style: acls ? "minor" : "wide", cell: (it) => span("faint", it.mechanisms.join(", ")) },
      acls !== null && { title: "ACLs", style: "wide", cell: (it) => access(it, acls) },
      { title: "Actions", style: "actions", cell: (it) => userActions(it, acls !== null) },
    ],
    key: (it) => it.name,
    above: ({ isOpen }) => isOpen && notice("plain", h("strong", {}, "This port does not authenticate clients."), " Users take effect on listeners with SASL."),
    empty: () => empty("No users yet", "Choose New user to store a password.", "Users from tokens, certificates and sasl.jaas.config are not listed."),
  });
  return { content: list.content, actions: button("New user", newUser, { class: "primary" }) };
}

/** @type {Record<string, string>} */
const QUOTAS = {
  producer_byte_rate: "Produce, bytes per second",
  consumer_byte_rate: "Fetch, bytes per second",
  request_percentage: "Request time, percent of a thread",
  controller_mutation_rate: "Partitions created or deleted per second",
  connection_creation_rate: "New connections per second (addresses only)",
};

/** @param {Quota["entity"]} entity */
const entityOf = (entity) => Object.entries(entity).map(([type, name]) => (name === null ? `default ${type}` : `${type} ${label(name)}`)).join(", ");

/** @param {Quota["entity"]} entity @param {string} quota @param {number | null} value Null removes the quota. */
async function changeQuota(entity, quota, value) {
  const quotas = { entity, values: { [quota]: value } };
  await confirmLockouts({ quotas });
  await send("PATCH", "quotas", quotas);
}

function setQuota() {
  const content = [
    row(choice("Applies to", "type", { user: "A user", "client-id": "A client ID", ip: "An address" }), field("Name", "name", { placeholder: "the default" })),
    choice("Quota", "quota", QUOTAS),
    field("Limit", "limit", { required: true }, "A number, or for bytes a size such as 10 MB. It applies on each broker."),
  ];
  ask("Set a quota", content, "Save", async ({ type, name, quota, limit }) => {
    const value = Number(await plainSetting(quota, limit));
    if (!Number.isFinite(value)) throw new Error(`The limit '${limit}' is not a number or a size.`);
    await changeQuota({ [type]: name || null }, quota, value);
    return "The quota was set.";
  });
}

/** @param {Page} page @returns {View} */
function quotasView(page) {
  /** @typedef {{ entity: Quota["entity"], name: string, value: number }} Row */
  /** @param {Row} row */
  const remove = ({ entity, name }) =>
    ask("Remove this quota?", h("p", {}, `${name} of ${entityOf(entity)}`), "Remove quota",
      () => changeQuota(entity, name, null).then(() => "The quota was removed."), "danger");
  /** @type {Column<Row>[]} */
  const columns = [
    { title: "Applies to", style: "name", cell: (it) => entityOf(it.entity) },
    { title: "Quota", style: "wide", cell: (it) => [h("code", {}, it.name), h("small", { class: "description" }, QUOTAS[it.name])] },
    { title: "Limit", style: "number", cell: ({ name, value }) => (name.endsWith("_byte_rate") ? byteRate(value) : name.endsWith("_rate") ? rate(value) : `${value} %`) },
    { title: "Actions", style: "actions", cell: (it) => button("Remove", () => remove(it), { "aria-label": `Remove ${it.name} of ${entityOf(it.entity)}` }) },
  ];
  const list = listing(page, {
    name: "Quotas",
    async load(selection, signal) {
      /** @type {Quotas} */
      const { quotas } = await read("quotas", { signal });
      const rows = quotas.flatMap(({ entity, values }) => Object.entries(values).map(([name, value]) => ({ entity, name, value })));
      return { ...selected(rows, selection, (it) => `${entityOf(it.entity)} ${it.name}`), data: null };
    },
    columns: () => columns,
    key: (it) => JSON.stringify([it.entity, it.name]),
    empty: () => empty("No quotas", "Choose Set a quota to limit a user, a client ID or an address."),
  });
  return { content: list.content, actions: button("Set a quota", setQuota, { class: "primary" }) };
}

/** @param {Page} page @returns {View} */
export const securityPage = (page) => tabs({ ...page, tab: page.name }, { Users: usersView, ACLs: aclsView, Quotas: quotasView, "Check access": checkView }, "security");
