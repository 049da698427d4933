// Groups and queues: their lists, their lag, moving them, and dead letters.

import { api, field, figures, fold, form, h, link, listing, path, refreshed, reload, settings, sum, table, tabs } from "./parts.js";
import { bytes, newest, newestFirst, time, value } from "./records.js";

const describe = (name) => api(path`groups/${name}`);
const lagOf = ({ partitions }) => (partitions.some((it) => it.lag === null) ? null : sum(partitions, (it) => it.lag));
const countsOf = ({ counts }) =>
  counts && { Ready: counts.ready, "In flight": counts.in_flight, Delayed: counts.delayed, "Dead-lettered": counts.dead_lettered };
const lagTitle = (section) => (section === "queues" ? "Unfinished" : "Lag");

export async function groupsPage({ section }) {
  const groups = (await api("groups")).groups.filter((it) => (it.kind === "share") === (section === "queues"));
  // Only the groups that are shown are asked.
  const later = (of) => (group) => {
    const cell = h("span", {}, "…");
    group.described ??= describe(group.name);
    group.described.then(of, () => null).then((number) => cell.replaceChildren(number?.toLocaleString("en") ?? "–"));
    return cell;
  };
  const columns = {
    Name: (it) => link(path`${section}/${it.name}`, it.name || '""'),
    Protocol: (it) => it.kind,
    State: (it) => it.state,
    "#Members": later((it) => it.members.length),
    [`#${lagTitle(section)}`]: later(lagOf),
  };
  const flag = section === "queues" ? "--share-group" : "--group";
  return [listing(columns, groups, `There are none yet. This begins one: alluvium consume TOPIC ${flag} NAME`)];
}

async function progress({ section, name, signal }) {
  const columns = {
    Topic: (it) => link(path`topics/${it.topic}/records?partition=${it.partition}&offset=${it.offset}`, it.topic),
    "#Partition": (it) => it.partition,
    "#Offset": (it) => it.offset,
    [`#${lagTitle(section)}`]: (it) => it.lag,
  };
  let group;
  const standing = await refreshed(signal, async () => {
    group = await describe(name);
    return [
      figures({ State: group.state, Members: group.members.length, [lagTitle(section)]: lagOf(group), ...countsOf(group) }),
      table(columns, group.partitions, "It has not read anything yet."),
      h("h2", {}, "Members"),
      table({ Client: (it) => it.client, Host: (it) => it.host, Member: (it) => bytes(it.id) }, group.members, "It has no members now."),
    ];
  });
  const fields = [
    field("Topic", "topic", { required: "", value: group.partitions[0]?.topic }),
    field("To", "to", { required: "", placeholder: "start, end, 120, @-1h" }),
  ];
  return [fold("Seek", form(fields, "Move", (to) => api(path`groups/${name}/seek`, "POST", to).then(reload))), standing];
}

async function deadLetters({ name }) {
  const topic = (await describe(name)).dead_letters;
  if (!topic) return [h("p", {}, "Records that fail for good are passed over. To keep them, set errors.deadletterqueue.topic.name.")];
  const fact = (record, fact) => record.headers.findLast(([header]) => header === `__dlq.errors.${fact}`)?.[1] ?? null;
  const place = h("div", {});
  const draw = async () => {
    const { records } = await api(path`topics/${topic}/records?limit=1000&offset=${await newest(topic, 500)}`);
    const sent = await describe(`${name}.redrive`).then((it) => it.partitions, () => []);
    const isSent = (it) => sent.some((upto) => upto.topic === topic && upto.partition === it.partition && upto.offset > it.offset);
    const columns = {
      "Time (UTC)": time,
      From: (it) => `${fact(it, "topic")}-${fact(it, "partition")} at ${fact(it, "offset")}`,
      Cause: (it) => fact(it, "message"),
      "#Deliveries": (it) => fact(it, "delivery.count"),
      // A letter that was refused looks the same here.
      "Tried to send back": (it) => (isSent(it) && !fact(it, "record.omitted") ? "yes" : "no"),
      Value: value,
    };
    place.replaceChildren(table(columns, records.filter((it) => fact(it, "group") === name).sort(newestFirst), "There are none among the newest 500."));
  };
  const redrive = async () => {
    const { sent, omitted, refused } = await api(path`queues/${name}/redrive`, "POST");
    await draw();
    const again = refused ? ` To try those again, move the group ${name}.redrive back.` : "";
    return omitted + refused ? `${sent} sent back, ${omitted} without their records, ${refused} refused.${again}` : `${sent} sent back.`;
  };
  await draw();
  return [h("p", {}, "The newest in ", link(path`topics/${topic}/records?filter=${name}`, topic), "."), form([], "Send all back", redrive), place];
}

export function groupPage(page) {
  const isQueue = page.section === "queues";
  return tabs(page, {
    Progress: progress,
    ...(isQueue && { "Dead letters": deadLetters }),
    Settings: () => settings(page, path`groups/${page.name}`, (it) => it.name.startsWith("consumer.") !== isQueue),
  });
}
