// Consumer groups and queues (share groups): lists, lag, offset resets and dead-letter records.

import { api, autoRefresh, collapsible, field, form, h, link, listing, path, reload, settings, stats, sum, table, tabs } from "./parts.js";
import { bytes, newestFirst, recentOffset, time, value } from "./records.js";

const describe = (name) => api(path`groups/${name}`);
const lagOf = ({ partitions }) => (partitions.some((it) => it.lag === null) ? null : sum(partitions, (it) => it.lag));
const countsOf = ({ counts }) =>
  counts && { Ready: counts.ready, "In flight": counts.in_flight, Delayed: counts.delayed, "Dead-lettered": counts.dead_lettered };
const lagTitle = (section) => (section === "queues" ? "Backlog" : "Lag");

export async function groupsPage({ section }) {
  const groups = (await api("groups")).groups.filter((it) => (it.kind === "share") === (section === "queues"));
  // Describe only the groups that are displayed.
  const lazyCell = (of) => (group) => {
    const cell = h("span", {}, "…");
    group.described ??= describe(group.name);
    group.described.then(of, () => null).then((number) => cell.replaceChildren(number?.toLocaleString("en") ?? "–"));
    return cell;
  };
  const columns = {
    Name: (it) => link(path`${section}/${it.name}`, it.name || '""'),
    Protocol: (it) => it.kind,
    State: (it) => it.state,
    "#Members": lazyCell((it) => it.members.length),
    [`#${lagTitle(section)}`]: lazyCell(lagOf),
  };
  const flag = section === "queues" ? "--share-group" : "--group";
  return [listing(columns, groups, `None yet. To create one: alluvium consume TOPIC ${flag} NAME`)];
}

async function progress({ section, name, signal }) {
  const columns = {
    Topic: (it) => link(path`topics/${it.topic}/records?partition=${it.partition}&offset=${it.offset}`, it.topic),
    "#Partition": (it) => it.partition,
    "#Offset": (it) => it.offset,
    [`#${lagTitle(section)}`]: (it) => it.lag,
  };
  let group;
  const summary = await autoRefresh(signal, async () => {
    group = await describe(name);
    return [
      stats({ State: group.state, Members: group.members.length, [lagTitle(section)]: lagOf(group), ...countsOf(group) }),
      table(columns, group.partitions, "No committed offsets."),
      h("h2", {}, "Members"),
      table({ Client: (it) => it.client, Host: (it) => it.host, Member: (it) => bytes(it.id) }, group.members, "No active members."),
    ];
  });
  const fields = [
    field("Topic", "topic", { required: "", value: group.partitions[0]?.topic }),
    field("To", "to", { required: "", placeholder: "start, end, 120, @-1h" }),
  ];
  return [collapsible("Seek", form(fields, "Reset offsets", (to) => api(path`groups/${name}/seek`, "POST", to).then(reload))), summary];
}

async function deadLetters({ name }) {
  const topic = (await describe(name)).dead_letters;
  if (!topic) return [h("p", {}, "Records that are rejected or reach the delivery limit are dropped. To keep them, set errors.deadletterqueue.topic.name.")];
  const dlqHeader = (record, suffix) => record.headers.findLast(([header]) => header === `__dlq.errors.${suffix}`)?.[1] ?? null;
  const container = h("div", {});
  const render = async () => {
    const { records } = await api(path`topics/${topic}/records?limit=1000&offset=${await recentOffset(topic, 500)}`);
    const sent = await describe(`${name}.redrive`).then((it) => it.partitions, () => []);
    const isSent = (it) => sent.some((commit) => commit.topic === topic && commit.partition === it.partition && commit.offset > it.offset);
    const columns = {
      "Time (UTC)": time,
      Source: (it) => `${dlqHeader(it, "topic")}-${dlqHeader(it, "partition")} at ${dlqHeader(it, "offset")}`,
      Cause: (it) => dlqHeader(it, "message"),
      "#Deliveries": (it) => dlqHeader(it, "delivery.count"),
      // The committed offset does not show whether the source topic accepted the record.
      "Redrive attempted": (it) => (isSent(it) && !dlqHeader(it, "record.omitted") ? "yes" : "no"),
      Value: value,
    };
    container.replaceChildren(table(columns, records.filter((it) => dlqHeader(it, "group") === name).sort(newestFirst), "None among the latest 500 records."));
  };
  const redrive = async () => {
    const { sent, omitted, refused } = await api(path`queues/${name}/redrive`, "POST");
    await render();
    const retryHint = refused ? ` To retry them, reset the offsets of group ${name}.redrive.` : "";
    return omitted + refused ? `${sent} redriven, ${omitted} skipped (original record not stored), ${refused} rejected.${retryHint}` : `${sent} redriven.`;
  };
  await render();
  return [h("p", {}, "Latest records in ", link(path`topics/${topic}/records?filter=${name}`, topic), "."), form([], "Redrive all", redrive), container];
}

export function groupPage(page) {
  const isQueue = page.section === "queues";
  return tabs(page, {
    Progress: progress,
    ...(isQueue && { "Dead letters": deadLetters }),
    Settings: () => settings(page, path`groups/${page.name}`, (it) => it.name.startsWith("consumer.") !== isQueue),
  });
}
