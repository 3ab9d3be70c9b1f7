// The list of problems at the top of the Cluster page.

import { h } from "./elements.js";
import { JOB_PROBLEMS, problemCount } from "./reminders.js";
import { counted, decoded, duration, grain, member as memberLabel, number, plural } from "./texts.js";
import { isWorkflow, runProblems } from "./workflows.js";

const LOOP_LAG_MAX_S = 0.25;
const MEMORY_RATIO_MAX = 0.8;

// The usage includes all processes that share the member's limit.
const memoryRatio = (member) => member.memory_used_bytes / (member.memory_limit_bytes || 1);
export const limitUsage = (member) =>
  member.memory_limit_bytes
    ? `${Math.round(100 * memoryRatio(member))} % of ${number(member.memory_limit_bytes / 2 ** 20)} MB`
    : "";

const abbreviate = (names, count) =>
  names.length > count ? `${names.slice(0, count).join(", ")} and ${names.length - count} more` : names.join(", ");

// The members that cannot reach a given member, excluding those that are themselves cut off from most others.
const isCutOff = (member, members) =>
  member.unreachable.length > 0 && 2 * member.unreachable.length >= members.length - 1;
const unreachableFrom = (member, members) =>
  members
    .filter((other) => other.unreachable.includes(member.id) && !isCutOff(other, members))
    .map((other) => other.id);

// Member problems, most severe first: a function that describes an affected member, and the text for several.
const MEMBER_PROBLEMS = [
  [(member) => member.state === "no answer" && `is not responding: ${member.error}`, "are not responding"],
  [(member) => member.storage && `cannot activate grains: ${member.storage}`, "cannot activate grains"],
  [
    (member, members) => isCutOff(member, members) && `cannot reach ${abbreviate(member.unreachable, 3)}`,
    "cannot reach most others",
  ],
  [
    (member, members) =>
      unreachableFrom(member, members).length > 0 &&
      `is unreachable from ${abbreviate(unreachableFrom(member, members), 3)}`,
    "are unreachable from some others",
  ],
  [
    (member) => member.loop_lag_s > LOOP_LAG_MAX_S && `has an event loop lag of ${duration(member.loop_lag_s)}`,
    "have high event loop lag",
  ],
  [
    (member, members) =>
      member.members !== null &&
      member.members !== members.length &&
      `sees ${counted(member.members, "member")}, not ${members.length}`,
    "have a different membership view",
  ],
  [
    (member) => memoryRatio(member) >= MEMORY_RATIO_MAX && `is near its memory limit: ${limitUsage(member)}`,
    "are near their memory limits",
  ],
  [
    (member) =>
      member.evicted > 0 && `has evicted ${number(member.evicted)} of its grains: set idle_timeout_s, or add members`,
    "have evicted grains",
  ],
];

// The index of a member's most severe problem, or the length of the list if it has none.
export function healthRank(member, members) {
  const index = MEMBER_PROBLEMS.findIndex(([describe]) => describe(member, members));
  return index < 0 ? MEMBER_PROBLEMS.length : index;
}

export const isHealthy = (member, members) => healthRank(member, members) === MEMBER_PROBLEMS.length;

// One line per problem, however many members have it, so that unresponsive members stand out.
function memberProblems(members) {
  return MEMBER_PROBLEMS.map(([describe, pluralText]) => {
    const affected = members.filter((member) => describe(member, members));
    if (!affected.length) return null;
    const [first] = affected;
    if (affected.length === 1) return h("li", {}, h("b", {}, memberLabel(first.id)), ` ${describe(first, members)}`);
    const names = affected.slice(0, 5).map((member, index) => [index ? ", " : "", memberLabel(member.id)]);
    return h(
      "li",
      {},
      h("b", {}, `${affected.length} members ${pluralText}`),
      ": ",
      names,
      affected.length > 5 ? ` and ${affected.length - 5} more` : "",
      h("div", { class: "quiet" }, memberLabel(first.id), ` ${describe(first, members)}`),
    );
  }).filter(Boolean);
}

// The progress of a rolling upgrade: members whose grain classes are older than those of a newer member.
function mixedVersions(view) {
  const older = view.members.filter((member) => member.outdated_kinds.length);
  if (!older.length) return [];
  const label = (kind) => (kind.startsWith("dbgrains.") ? "dbgrains" : kind);
  const kinds = [...new Set(older.flatMap((member) => member.outdated_kinds.map(label)))].sort();
  const names = older.slice(0, 5).map((member, index) => [index ? ", " : "", memberLabel(member.id)]);
  return [
    h(
      "li",
      {},
      h("b", {}, "Mixed versions"),
      `: ${older.length} of ${view.members.length} members ${plural(older.length, "runs", "run")} an earlier deployment of `,
      `${kinds.slice(0, 3).join(", ")}${kinds.length > 3 ? " and others" : ""}: `,
      names,
      older.length > 5 ? ` and ${older.length - 5} more` : "",
    ),
  ];
}

function failedMembers(view) {
  const lines = view.lost
    .slice(0, 5)
    .map((member) =>
      h(
        "li",
        {},
        h("b", {}, memberLabel(member.id)),
        ` failed ${duration(Math.max(1, view.at - member.at))} ago: ${member.reason}`,
        member.is_replaced ? ". Another member has joined since" : "",
      ),
    );
  if (view.lost.length > 5) lines.push(h("li", {}, `${counted(view.lost.length - 5, "more member")} failed`));
  return lines;
}

// A grain that others wait for, and the one that has waited longest.
function bottleneck(blocker) {
  const name = grain(blocker.kind, blocker.identity);
  const victim = blocker.victim && grain(blocker.victim.kind, blocker.victim.identity);
  const waiters =
    victim && blocker.waiting === 1
      ? [victim, " is waiting for it"]
      : blocker.waiting
        ? [
            `${counted(blocker.waiting, "is", "are")} waiting for it`,
            victim ? [", ", victim, ` the longest: ${duration(blocker.victim.runs_for_s)}`] : "",
          ]
        : null;
  if (blocker.ring.length)
    return h(
      "li",
      {},
      `Deadlock: ${blocker.ring.join(" → ")} → ${blocker.ring[0]}. `,
      name,
      ` has been running ${blocker.method} for ${duration(blocker.runs_for_s)}`,
    );
  if (blocker.runs_for_s === null) return h("li", {}, name, ": no member reports its activity; ", waiters);
  return h(
    "li",
    {},
    name,
    ` has been running ${blocker.method} for ${duration(blocker.runs_for_s)}`,
    waiters ? ["; ", waiters] : "",
  );
}

// The methods of a workflow's kind are internal, so their errors are reported together.
function failingCalls(view) {
  const methods = view.methods
    .filter((row) => !isWorkflow(view, row.kind))
    .map((row) => ({ ...row, name: `${row.kind}.${row.method}` }));
  const lines = [...methods, ...view.kinds.filter((kind) => isWorkflow(view, kind.name))]
    .filter((row) => row.errors_per_s > 0.05 * row.calls_per_s)
    .map((row) =>
      h("li", {}, `${row.name} fails in ${number((100 * row.errors_per_s) / row.calls_per_s)}\u00a0% of its calls`),
    );
  if (lines.length <= 5) return lines;
  return [
    ...lines.slice(0, 5),
    h("li", {}, h("a", { href: "#/kinds" }, counted(lines.length - 5, "more method fails", "more methods fail"))),
  ];
}

// The counter includes dead letters that were redelivered long ago, so only a recent rise is a problem.
function failingSubscribers({ history, dead_letters: [latest] }) {
  const hasRisen = history.some((point) => point.dead_lettered < history.at(-1).dead_lettered);
  const link = h("a", { href: "#/extensions" }, "Subscribers have failed: there are new dead letters");
  const cause =
    latest && `. The latest is from topic ${latest.topic} to ${decoded(latest.subscriber)}: ${latest.error}`;
  return hasRisen ? [h("li", {}, link, cause)] : [];
}

export function problemList(view) {
  const problems = [
    ...mixedVersions(view),
    ...failedMembers(view),
    ...memberProblems(view.members),
    ...view.bottlenecks.map(bottleneck),
    ...(view.partial.includes("bottlenecks") ? [h("li", {}, "More grains may be stuck, for a shorter time")] : []),
    ...failingCalls(view),
    ...failingSubscribers(view),
  ];
  if (view.failed_reminders)
    problems.push(
      h(
        "li",
        {},
        h(
          "a",
          { href: "#/reminders" },
          view.has_more_failed ? "At least " : "",
          view.failed_reminders === 1
            ? "1 job or reminder has"
            : `${number(view.failed_reminders)} jobs or reminders have`,
          " failed permanently",
        ),
      ),
    );
  for (const [problem, title] of Object.entries(JOB_PROBLEMS)) {
    const count = problemCount(view.job_problems, problem);
    if (count) problems.push(h("li", {}, h("a", { href: "#/reminders" }, `${title}: ${count}`)));
  }
  problems.push(...runProblems(view.run_problems));
  if (!view.members.length)
    return h("ul", { class: "news", "aria-label": "Problems" }, h("li", {}, "The cluster has no members."));
  const unchecked = Object.entries(view.unchecked);
  for (const [name, error] of unchecked) if (error) problems.push(h("li", {}, `Cannot check ${name}: ${error}`));
  const pending = unchecked.filter(([, error]) => !error).map(([name]) => name);
  if (!view.measured_s && view.members.some((member) => !member.error)) pending.unshift("calls");
  const checking = pending.length ? h("li", {}, `Checking ${pending.join(", ")} …`) : null;
  if (problems.length) return h("ul", { class: "news", "aria-label": "Problems" }, problems, checking);
  if (checking) return h("ul", { class: "news unknown" }, checking);
  return h(
    "ul",
    { class: "news good" },
    h("li", {}, "All members are healthy: no recent failures and no stuck grains."),
  );
}

// For a page that sums the members' reports. `content` is called only if there is one.
export function fromReports({ members }, content) {
  const silent = members.filter((member) => member.error).length;
  const notice = (text) => h("ul", { class: "news" }, h("li", {}, text));
  if (silent === members.length) return notice("No member has answered, so there is nothing to show.");
  return [
    silent
      ? notice(`Partial: ${silent} of ${members.length} members ${plural(silent, "has", "have")} not answered.`)
      : null,
    content(),
  ];
}
