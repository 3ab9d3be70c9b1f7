// The Cluster page: problems, totals, plots, turns in progress, members and events.

import { runAction } from "./actions.js";
import { h } from "./elements.js";
import { plots } from "./plots.js";
import { healthRank, isHealthy, limitUsage, problemList } from "./problems.js";
import { cutNotice } from "./selection.js";
import { expandableList, sortRows, table } from "./tables.js";
import {
  counted,
  duration,
  grain,
  heading,
  member as memberLabel,
  nameOf,
  number,
  plural,
  rate,
  time,
} from "./texts.js";
import { isWorkflow, runLink } from "./workflows.js";

const EVENTS_MAX = 300; // as in management/client/events.py

export function clusterPage(view) {
  return [
    heading(`Cluster ${view.cluster}`, { class: "unseen" }),
    problemList(view),
    totals(view),
    plots(view),
    h("h2", {}, "Turns in progress"),
    runningTable(view),
    runningNotice(view),
    h("h2", {}, "Members"),
    membersTable(view),
    h("h2", {}, "Recent events"),
    eventsTable(view.events),
  ];
}

const answering = (view) => view.members.filter((member) => !member.error).length;

function totals(view) {
  const sum = (count) => (answering(view) ? number(count) : "?");
  const scope =
    answering(view) < view.members.length ? ` on ${answering(view)} of ${counted(view.members.length, "member")}` : "";
  const grains = Object.values(view.application.grains).reduce((total, count) => total + count, 0);
  const failed = view.lost.filter((member) => !member.is_replaced).length;
  const rows = [
    [
      number(view.members.length),
      `${plural(view.members.length, "member")}${failed ? `, ${failed} failed` : ""}`,
      failed,
    ],
    [sum(grains), `active ${plural(grains, "grain")}${scope}`],
    [sum(view.application.running_count), `${plural(view.application.running_count, "turn")} in progress${scope}`],
  ];
  return h(
    "ul",
    { class: "figures" },
    rows.map(([value, name, isBad]) =>
      h("li", {}, h("b", {}, value), h("span", { class: isBad ? "bad" : undefined }, name)),
    ),
  );
}

function runningNotice({ application: { running, running_count: count } }) {
  if (running.length >= count) return null;
  return cutNotice(`Showing ${running.length} of ${number(count)} turns. Search for a grain to see its turn.`);
}

function runningTable(view) {
  const rows = view.application.running;
  const none = answering(view) < view.members.length ? "None on the members that answered." : "No turn is in progress.";
  if (!rows.length) return h("p", { class: "quiet" }, answering(view) ? none : "No member has answered.");
  return table(
    [
      [
        "grain",
        ({ row }) =>
          isWorkflow(view, row.kind) ? runLink(nameOf(row.kind, row.identity)) : grain(row.kind, row.identity),
      ],
      ["method", ({ row }) => (isWorkflow(view, row.kind) ? "(workflow)" : row.method)],
      ["running", ({ row }) => duration(row.runs_for_s), { number: true }],
      ["queued", ({ row }) => number(row.waiting), { number: true }],
      ["member", (entry) => memberLabel(entry.member_id), { extra: true }],
    ],
    rows,
  );
}

function drainButton({ id, state, takes_commands: takesCommands }, lastHosts = []) {
  if (state !== "running") return null;
  if (!takesCommands) return h("span", { class: "quiet", title: "ClusterConfig.operator_drain is off" }, "disabled");
  if (lastHosts.includes(id))
    return h("span", { class: "quiet", title: "No other member hosts one of its kinds" }, "last host");
  const drain = () =>
    runAction("drain", { member_id: id }, `Shut down ${id} gracefully?`, `${id} is leaving the cluster.`);
  return h("button", { "aria-label": `Drain ${id}`, onclick: drain }, "Drain");
}

function membersTable(view) {
  const members = view.members.map((member) => ({ ...member, grains: view.application.grains[member.id] }));
  const ranks = new Map(members.map((member) => [member, healthRank(member, view.members)]));
  const rows = sortRows(members, (a, b) => ranks.get(a) - ranks.get(b));
  const columns = [
    ["member", (member) => [memberLabel(member.id), h("div", { class: "quiet extra" }, member.address)]],
    ["state", (member) => h("span", { class: isHealthy(member, view.members) ? "state" : "state bad" }, member.state)],
    ["uptime", (member) => duration(member.up_s), { number: true, extra: true, by: "up_s" }],
    ["grains", (member) => (member.state === "no answer" ? "" : number(member.grains)), { number: true, by: "grains" }],
    ["calls/s", (member) => rate(member.calls_per_s), { number: true, by: "calls_per_s" }],
    ["errors/s", (member) => rate(member.errors_per_s), { number: true, extra: true, by: "errors_per_s" }],
    ["loop lag", (member) => duration(member.loop_lag_s), { number: true, extra: true, by: "loop_lag_s" }],
    [
      "renewal latency",
      (member) => duration(member.storage_latency_s),
      { number: true, extra: true, by: "storage_latency_s" },
    ],
    [
      "memory",
      (member) => [
        member.memory_bytes ? `${number(member.memory_bytes / 2 ** 20)} MB` : "",
        h(
          "div",
          { class: "quiet", title: "All processes of its container or host" },
          member.memory_limit_bytes ? `all processes: ${limitUsage(member)}` : "",
        ),
      ],
      { number: true, extra: true, by: "memory_bytes" },
    ],
    ["version", (member) => member.version, { extra: true }],
  ];
  if (view.has_actions) columns.push(["action", (member) => drainButton(member, view.last_hosts), { number: true }]);
  return expandableList("members", rows, (visible) => table(columns, visible));
}

function eventsTable(events) {
  if (!events.length) return h("p", { class: "quiet" }, "No events.");
  return expandableList(
    "events",
    events,
    (visible) =>
      table(
        [
          [
            "time",
            (event) => h("time", { title: new Date(event.at * 1000).toISOString() }, time(event.at)),
            { number: true },
          ],
          ["event", (event) => [event.what, event.times > 1 ? ` ${event.times} times` : ""]],
          ["member", (event) => memberLabel(event.about)],
          ["details", (event) => event.text, { extra: true }],
        ],
        visible,
      ),
    events.length >= EVENTS_MAX ? cutNotice("Earlier events are in the members' logs.") : null,
  );
}
