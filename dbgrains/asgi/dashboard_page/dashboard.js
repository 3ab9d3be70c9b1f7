// The dashboard's pages. Each polls its JSON every two seconds, and patches the DOM with the differences.
//
// All data from the cluster goes through `h`, which creates text nodes and attributes, never HTML.

import { h } from "./elements.js";
import { plots } from "./plots.js";
import { block, duration, grain, grains, heading, member, nameOf, number, rate, time, when } from "./texts.js";
import { runPage, runProblems, workflowsPage } from "./workflows.js";

const INTERVAL_MS = 2000;
const LATE_LOOP_S = 0.25;
const ROWS = 12;

const main = document.getElementById("main");
const status = document.getElementById("status");
const pause = document.getElementById("pause");
const done = document.getElementById("done"); // shows the result of the last action
const shown = new Set(); // the expanded lists
let largest = ""; // sort field of the members; by default, unhealthy members come first
let token = "";
let last = null;
let turn = 0;
let heard = Date.now(); // time of the last response
let cluster = "";
let isNew = false; // the user has just navigated to this page

// --- DOM helpers -------------------------------------------------------------------------------------------

// Patches `old` to match `fresh`. Reusing the elements preserves the focus and scroll position.
function morph(old, fresh) {
  if (old.nodeName !== fresh.nodeName) {
    old.replaceWith(fresh);
    return;
  }
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = fresh.onclick;
  const children = [...fresh.childNodes];
  for (const [index, child] of children.entries()) {
    if (old.childNodes[index]) morph(old.childNodes[index], child);
    else old.append(child);
  }
  while (old.childNodes.length > children.length) old.lastChild.remove();
}

// Re-renders `main`. The focus follows its link or button when rows move, so that Enter acts on what the user saw. If
// that element is gone, the next one in the list gets the focus.
function renew(content) {
  const labelOf = (element) => element.getAttribute("href") ?? element.getAttribute("aria-label");
  const focused = document.activeElement;
  const label = labelOf(focused);
  const isInside = focused !== main && main.contains(focused);
  morph(main, h("main", { id: "main", tabindex: "-1" }, content));
  if (!isInside || (focused.isConnected && labelOf(focused) === label)) return;
  const same = label && [...main.querySelectorAll("a, button, pre")].find((element) => labelOf(element) === label);
  focused.blur(); // so that a screen reader announces the new name
  (same || (focused.isConnected ? focused : document.getElementById("heading"))).focus({ preventScroll: true });
}

// Columns are [title, cell, options]. `number` aligns right, `extra` is hidden on phones, and `by` is the member field
// to sort by when the title is clicked. `below` renders full-width content in a separate row.
function table(columns, rows, below = () => null) {
  const style = ({ number, extra } = {}) =>
    [number && "number", extra && "extra"].filter(Boolean).join(" ") || undefined;
  return h(
    "table",
    {},
    h(
      "thead",
      {},
      h(
        "tr",
        {},
        columns.map(([title, , options]) =>
          h(
            "th",
            {
              class: style(options),
              scope: "col",
              "aria-sort": options?.by && options.by === largest ? "descending" : undefined,
            },
            options?.by ? orderButton(title, options.by) : title,
          ),
        ),
      ),
    ),
    h(
      "tbody",
      {},
      rows.map((row) => {
        const more = below(row);
        return [
          h(
            "tr",
            { class: more ? "goes-on" : undefined },
            columns.map(([, cell, options]) => h("td", { class: style(options) }, cell(row))),
          ),
          more ? h("tr", {}, h("td", { colspan: columns.length }, more)) : null,
        ];
      }),
    ),
  );
}

function orderButton(title, by) {
  const change = () => {
    largest = largest === by ? "" : by;
    show(last);
  };
  return h(
    "button",
    { class: "order", title: "Sort descending, or restore the default order", onclick: change },
    largest === by ? `${title} ↓` : title,
  );
}

// The first rows of a long list, with a button for the others.
function some(key, rows, make, count = ROWS) {
  if (rows.length <= count) return make(rows);
  const whole = shown.has(key);
  const change = () => {
    whole ? shown.delete(key) : shown.add(key);
    show(last);
  };
  return [
    make(whole ? rows : rows.slice(0, count)),
    h("p", {}, h("button", { onclick: change }, whole ? "Show less" : `Show all ${rows.length}`)),
  ];
}

// --- the cluster -------------------------------------------------------------------------------------------

const JOB_PROBLEMS = { no_method: "Jobs whose method no member has", overdue: "Overdue jobs" };

const someOf = (names, count) =>
  names.length > count ? `${names.slice(0, count).join(", ")} and ${names.length - count} more` : names.join(", ");

// The members that cannot reach a given member, excluding those that are themselves cut off from most others.
const isCutOff = (one, all) => one.unreachable.length > 0 && 2 * one.unreachable.length >= all.length - 1;
const unreachedBy = (one, all) =>
  all.filter((other) => other.unreachable.includes(one.id) && !isCutOff(other, all)).map((other) => other.id);

// Member problems, most severe first: a function that describes an affected member, and the text for several.
const TROUBLES = [
  [(one) => one.state === "no answer" && `is not responding: ${one.error}`, "are not responding"],
  [(one) => one.storage && `cannot activate grains: ${one.storage}`, "cannot activate grains"],
  [(one, all) => isCutOff(one, all) && `cannot reach ${someOf(one.unreachable, 3)}`, "cannot reach most others"],
  [
    (one, all) => unreachedBy(one, all).length > 0 && `is unreachable from ${someOf(unreachedBy(one, all), 3)}`,
    "are unreachable from some others",
  ],
  [
    (one) => one.loop_lag_s > LATE_LOOP_S && `has an event loop lag of ${duration(one.loop_lag_s)}`,
    "have high event loop lag",
  ],
  [
    (one, all) =>
      one.members !== null &&
      one.members !== all.length &&
      `sees ${one.members} ${one.members === 1 ? "member" : "members"}, not ${all.length}`,
    "have a different membership view",
  ],
];

// The index of a member's most severe problem, or the length of the list if it has none.
function worst(one, all) {
  const found = TROUBLES.findIndex(([of]) => of(one, all));
  return found < 0 ? TROUBLES.length : found;
}

// One line per problem, however many members have it, so that unresponsive members stand out.
function troubledMembers(all) {
  return TROUBLES.map(([of, together]) => {
    const found = all.filter((one) => of(one, all));
    if (!found.length) return null;
    const [first] = found;
    if (found.length === 1) return h("li", {}, h("b", {}, member(first.id)), ` ${of(first, all)}`);
    const names = found.slice(0, 5).map((one, index) => [index ? ", " : "", member(one.id)]);
    return h(
      "li",
      {},
      h("b", {}, `${found.length} members ${together}`),
      ": ",
      names,
      found.length > 5 ? ` and ${found.length - 5} more` : "",
      h("div", { class: "quiet" }, member(first.id), ` ${of(first, all)}`),
    );
  }).filter(Boolean);
}

// The progress of a rolling upgrade: members whose grain classes are older than those of a newer member.
function versions(view) {
  const older = view.members.filter((one) => one.outdated_kinds.length);
  if (!older.length) return [];
  const kinds = [...new Set(older.flatMap((one) => one.outdated_kinds))].sort();
  const names = older.slice(0, 5).map((one, index) => [index ? ", " : "", member(one.id)]);
  return [
    h(
      "li",
      {},
      h("b", {}, "Mixed versions"),
      `: ${older.length} of ${view.members.length} members have an older version of `,
      `${kinds.slice(0, 3).join(", ")}${kinds.length > 3 ? " and others" : ""}: `,
      names,
      older.length > 5 ? ` and ${older.length - 5} more` : "",
    ),
  ];
}

function lostMembers(view) {
  const lines = view.lost
    .slice(0, 5)
    .map((one) =>
      h(
        "li",
        {},
        h("b", {}, member(one.id)),
        ` failed ${duration(Math.max(1, view.at - one.at))} ago: ${one.reason}`,
        one.is_replaced ? ". Another member has joined since" : "",
      ),
    );
  if (view.lost.length > 5) lines.push(h("li", {}, `${view.lost.length - 5} more members failed`));
  return lines;
}

// A grain that others wait for, and the one that has waited longest.
function bottleneck(one) {
  const name = grain(one.kind, one.identity);
  const victim = one.victim && grain(one.victim.kind, one.victim.identity);
  const waits =
    victim && one.waiting === 1
      ? [victim, " is waiting for it"]
      : one.waiting
        ? [
            `${number(one.waiting)} are waiting for it`,
            victim ? [", ", victim, ` the longest: ${duration(one.victim.runs_for_s)}`] : "",
          ]
        : null;
  if (one.ring.length)
    return h(
      "li",
      {},
      `Deadlock: ${one.ring.join(" → ")} → ${one.ring[0]}. `,
      name,
      ` has been running ${one.method} for ${duration(one.runs_for_s)}`,
    );
  if (one.runs_for_s === null) return h("li", {}, name, ": no member reports its activity; ", waits);
  return h(
    "li",
    {},
    name,
    ` has been running ${one.method} for ${duration(one.runs_for_s)}`,
    waits ? ["; ", waits] : "",
  );
}

function attention(view) {
  const found = [
    ...versions(view),
    ...lostMembers(view),
    ...troubledMembers(view.members),
    ...view.bottlenecks.map(bottleneck),
  ];
  for (const row of view.methods.filter((row) => row.errors_per_s > 0.05 * row.calls_per_s).slice(0, 5)) {
    found.push(
      h(
        "li",
        {},
        `${row.kind}.${row.method} fails in ${number((100 * row.errors_per_s) / row.calls_per_s)}\u00a0% of its calls`,
      ),
    );
  }
  if (view.failed_reminders)
    found.push(
      h(
        "li",
        {},
        h(
          "a",
          { href: "#/reminders" },
          view.failed_reminders === 1 ? "1 reminder has" : `${number(view.failed_reminders)} reminders have`,
          " failed permanently",
        ),
      ),
    );
  for (const [problem, title] of Object.entries(JOB_PROBLEMS)) {
    if (view.job_problems?.[problem])
      found.push(h("li", {}, h("a", { href: "#/reminders" }, `${title}: ${number(view.job_problems[problem])}`)));
  }
  found.push(...runProblems(view.run_problems));
  if (!view.members.length) found.push(h("li", {}, "The cluster has no members."));
  return found.length
    ? h("ul", { class: "news", "aria-label": "Problems" }, found)
    : h("ul", { class: "news good" }, h("li", {}, "All members are healthy: no recent failures and no stuck grains."));
}

function figures(view) {
  const sum = (field) => view.members.reduce((total, one) => total + (one[field] ?? 0), 0);
  const lost = view.lost.filter((one) => !one.is_replaced).length;
  const rows = [
    [
      number(view.members.length),
      `${view.members.length === 1 ? "member" : "members"}${lost ? `, ${lost} failed` : ""}`,
      lost,
    ],
    [number(sum("activations")), "active grains"],
    [number(view.running_count), "turns in progress"],
  ];
  return h(
    "ul",
    { class: "figures" },
    rows.map(([value, name, isBad]) =>
      h("li", {}, h("b", {}, value), h("span", { class: isBad ? "bad" : undefined }, name)),
    ),
  );
}

function runningTable(rows) {
  if (!rows.length) return h("p", { class: "quiet" }, "No turn is in progress.");
  return table(
    [
      ["grain", ({ row }) => grain(row.kind, row.identity)],
      ["method", ({ row }) => row.method],
      ["running", ({ row }) => duration(row.runs_for_s), { number: true }],
      ["queued", ({ row }) => number(row.waiting), { number: true }],
      ["member", (placed) => member(placed.member_id), { extra: true }],
    ],
    rows,
  );
}

function membersTable(view) {
  const place = new Map(view.members.map((one) => [one, worst(one, view.members)]));
  const rows = [...view.members].sort((a, b) =>
    largest ? (b[largest] ?? 0) - (a[largest] ?? 0) : place.get(a) - place.get(b),
  );
  return some("members", rows, (part) =>
    table(
      [
        ["member", (one) => [member(one.id), h("div", { class: "quiet extra" }, one.address)]],
        ["state", (one) => h("span", { class: place.get(one) < TROUBLES.length ? "state bad" : "state" }, one.state)],
        ["uptime", (one) => duration(one.up_s), { number: true, extra: true, by: "up_s" }],
        [
          "grains",
          (one) => (one.state === "no answer" ? "" : number(one.activations)),
          { number: true, by: "activations" },
        ],
        ["calls/s", (one) => rate(one.calls_per_s), { number: true, by: "calls_per_s" }],
        ["errors/s", (one) => rate(one.errors_per_s), { number: true, extra: true, by: "errors_per_s" }],
        ["loop lag", (one) => duration(one.loop_lag_s), { number: true, extra: true, by: "loop_lag_s" }],
        [
          "renewal latency",
          (one) => duration(one.storage_latency_s),
          { number: true, extra: true, by: "storage_latency_s" },
        ],
        [
          "memory",
          (one) => (one.memory_bytes ? `${number(one.memory_bytes / 2 ** 20)} MB` : ""),
          { number: true, extra: true, by: "memory_bytes" },
        ],
        ["version", (one) => one.version, { extra: true }],
        ...(view.has_actions
          ? [
              [
                "action",
                (one) =>
                  h(
                    "button",
                    {
                      "aria-label": `Drain ${one.id}`,
                      onclick: () =>
                        act(
                          "drain",
                          { member_id: one.id },
                          `Shut down ${one.id} gracefully?`,
                          `${one.id} is leaving the cluster.`,
                        ),
                    },
                    "Drain",
                  ),
              ],
            ]
          : []),
      ],
      part,
    ),
  );
}

function eventsTable(events) {
  if (!events.length) return h("p", { class: "quiet" }, "No events.");
  return some("events", events, (part) =>
    table(
      [
        [
          "time",
          (event) => h("time", { title: new Date(event.at * 1000).toISOString() }, time(event.at)),
          { number: true },
        ],
        ["event", (event) => [event.what, event.times > 1 ? ` ${event.times} times` : ""]],
        ["member", (event) => member(event.about)],
        ["details", (event) => event.text, { extra: true }],
      ],
      part,
    ),
  );
}

function clusterPage(view) {
  return [
    heading(`Cluster ${view.cluster}`, { class: "unseen" }),
    attention(view),
    figures(view),
    plots(view),
    h("h2", {}, "Turns in progress"),
    runningTable(view.running),
    h("h2", {}, "Members"),
    membersTable(view),
    h("h2", {}, "Recent events"),
    eventsTable(view.events),
  ];
}

// --- kinds, extensions -------------------------------------------------------------------------------------

function kindsPage(view) {
  const callsTable = (rows, title, cell) =>
    rows.length
      ? table(
          [
            ["grain", ({ row }) => grain(row.kind, row.identity)],
            [title, cell, { number: true }],
            ["member", (placed) => member(placed.member_id), { extra: true }],
          ],
          rows,
        )
      : h("p", { class: "quiet" }, "No calls.");
  return [
    heading("Kinds"),
    some("kinds", view.kinds, (part) =>
      table(
        [
          ["kind", (kind) => grains(kind.name, "", kind.name)],
          ["active", (kind) => number(kind.active), { number: true }],
          ["starting, stopping", (kind) => number(kind.changing), { number: true, extra: true }],
          ["calls/s", (kind) => rate(kind.calls_per_s), { number: true }],
          ["errors/s", (kind) => rate(kind.errors_per_s), { number: true }],
          ["members", (kind) => number(kind.members), { number: true, extra: true }],
        ],
        part,
      ),
    ),
    h("h2", {}, "Methods"),
    h(
      "p",
      { class: "quiet" },
      view.measured_s
        ? `Calls completed in the last ${number(view.measured_s)} seconds. Running calls are on the `
        : "Collecting data. Running calls are on the ",
      h("a", { href: "#/" }, "Cluster page"),
      ". An error with a code, such as sold_out, counts as a rejection.",
    ),
    some("methods", view.methods, (part) =>
      table(
        [
          ["method", (row) => h("span", { class: "name" }, `${row.kind}.${row.method}`)],
          ["calls/s", (row) => rate(row.calls_per_s), { number: true }],
          [
            "errors/s",
            (row) => h("span", { class: row.errors_per_s ? "bad" : undefined }, rate(row.errors_per_s)),
            { number: true },
          ],
          ["rejected/s", (row) => rate(row.refusals_per_s), { number: true, extra: true }],
          ["p50", (row) => duration(row.p50_s), { number: true, extra: true }],
          ["p99", (row) => duration(row.p99_s), { number: true }],
        ],
        part,
      ),
    ),
    h(
      "div",
      { class: "columns" },
      h(
        "section",
        {},
        h("h2", {}, "Busiest grains"),
        callsTable(view.busiest, "calls/s", ({ row }) => rate(row.calls_per_s)),
      ),
      h(
        "section",
        {},
        h("h2", {}, "Slowest grains"),
        callsTable(view.slowest, "longest call", ({ row }) => duration(row.longest_s)),
      ),
    ),
  ];
}

// A page of the names of all stored grains of a kind.
function grainsPage(view) {
  return [
    heading(`Grains of ${view.kind}`),
    h("p", { class: "quiet" }, "All grains with stored state, active or not."),
    view.grains.length
      ? h(
          "ul",
          {},
          view.grains.map((identity) => h("li", {}, grain(view.kind, identity))),
        )
      : h("p", {}, "None."),
    view.after ? h("p", {}, grains(view.kind, view.after, "Next page")) : null,
  ];
}

// Descriptions of the topic statistics. Other extensions' statistics show only their names.
const FIGURES = {
  published: "messages accepted by topics",
  refused: "messages rejected by overloaded topics",
  delivered: "messages handled by subscribers",
  failed: "failed deliveries",
  redelivered: "redelivered messages",
  dead_lettered: "messages sent to the dead-letter topic",
  gaps: "times a subscriber missed messages",
  removed: "subscribers that stopped without unsubscribing",
  topics: "active topics",
  in_flight: "messages not yet handled by all subscribers",
  lag: "messages queued for the slowest subscriber of each member",
};

function extensionsPage(view) {
  const found = Object.entries(view.figures);
  return [
    heading("Topics"),
    view.topics.length
      ? some("topics", view.topics, (part) =>
          table(
            [
              [
                "topic",
                ({ row }) => h("a", { class: "name", href: `#/topic/${encodeURIComponent(row.name)}` }, row.name),
              ],
              ["subscribers", ({ row }) => number(row.subscribers), { number: true }],
              ["in flight", ({ row }) => number(row.unfinished), { number: true }],
              ["retained", ({ row }) => number(row.kept), { number: true, extra: true }],
              ["member", (placed) => member(placed.member_id), { extra: true }],
            ],
            part,
          ),
        )
      : h("p", { class: "quiet" }, "No topic is active."),
    found.map(([name, values]) => [
      h("h2", {}, name === "Topics" ? "All topics" : name),
      h("p", { class: "quiet" }, "Summed over all members. Counters reset when a member restarts."),
      table(
        [
          ["metric", ([key]) => h("span", { class: "name" }, key.replaceAll("_", " "))],
          ["value", ([, value]) => number(value, 2), { number: true }],
          ...(name === "Topics" ? [["meaning", ([key]) => h("span", { class: "quiet" }, FIGURES[key])]] : []),
        ],
        Object.entries(values),
      ),
    ]),
  ];
}

// --- reminders ---------------------------------------------------------------------------------------------

function topicPage(view) {
  const kept = Number(view.last.split("-")[1]) - view.first + 1;
  return [
    heading(`Topic ${view.topic}`),
    h(
      "p",
      {},
      `Subscribers: ${number(view.subscribers_count)}. Retained messages: ${view.first ? `${number(kept)}, with ${number(view.size_bytes)} bytes` : "none"}. Last position: ${view.last}. `,
      grain("dbgrains.topic", view.topic, "Topic grain"),
    ),
    view.subscribers.length
      ? some("subscribers", view.subscribers, (part) =>
          table(
            [
              ["subscriber", (row) => row.name],
              ["lag", (row) => number(row.behind), { number: true }],
              ["consecutive failures", (row) => number(row.attempts), { number: true }],
              ["guarantee", (row) => row.guarantee, { extra: true }],
            ],
            part,
          ),
        )
      : null,
    view.first ? [h("p", {}, "To read its messages:"), block("Command", `${view.command} --from first`)] : null,
  ];
}

function remindersPage(view) {
  // The method of a job includes its receiver, and its name is an id. A reminder's name is chosen by the application.
  const method = (row) => [
    h("span", { class: "name" }, row.method),
    row.name === row.method ? null : h("div", { class: "name quiet" }, row.name),
  ];
  const waits = (row) =>
    row.waits_for === null
      ? null
      : h("div", { class: "name quiet" }, row.waits_for ? `waiting for ${row.waits_for}` : "sleeping");
  const repeats = (row) => row.cron || (row.every_us ? `every ${duration(row.every_us / 1e6)}` : "once");
  const again = (row) =>
    h(
      "button",
      {
        "aria-label": `Retry ${row.name} of ${row.kind}/${row.identity}`,
        onclick: () =>
          act(
            "retry",
            { name: nameOf(row.kind, row.identity), reminder: row.name },
            `Retry ${row.method} of ${row.kind}/${row.identity.slice(0, 100)} now?`,
            `Retrying ${row.name} of ${row.kind}/${row.identity.slice(0, 100)}. If all attempts fail, it returns to this list.`,
          ),
      },
      "Retry",
    );
  const list = (key, rows, buttons) =>
    some(key, rows, (part) =>
      table(
        [
          ["grain", (row) => grain(row.kind, row.identity)],
          ["method", (row) => [method(row), waits(row)]],
          ["schedule", repeats, { extra: true }],
          ["due", (row) => when(row.due_us), { number: true }],
        ],
        part,
        (row) =>
          row.error
            ? [
                row.is_handled ? "Passed to on_failure: " : buttons ? again(row) : null,
                h("span", { class: "bad" }, row.error),
              ]
            : null,
      ),
    );
  return [
    heading("Failed reminders and jobs"),
    view.failed.length
      ? [
          h(
            "p",
            { class: "quiet" },
            "They have no attempts left. This command retries those without on_failure. Add your --redis or --postgres option:",
          ),
          block("Command", view.retry_command),
          list("failed", view.failed, view.has_actions),
        ]
      : h("p", { class: "quiet" }, "None."),
    Object.entries(JOB_PROBLEMS)
      .filter(([problem]) => view.problems.counts[problem])
      .map(([problem, title]) => [
        h("h2", {}, `${title}: ${number(view.problems.counts[problem])}`),
        list(problem, view.problems.examples[problem], view.has_actions),
      ]),
    h("h2", {}, "Upcoming"),
    view.is_partial
      ? h("p", { class: "quiet" }, "Later entries may be missing. The command dbgrains reminders searches them all.")
      : null,
    view.next.length
      ? list("next", view.next, false)
      : h("p", { class: "quiet" }, view.is_partial ? "None found." : "Nothing is scheduled."),
  ];
}

// --- one grain ---------------------------------------------------------------------------------------------

function stack(frames) {
  if (!frames.length) return null;
  const lines = frames.map((frame) =>
    h(
      "span",
      { class: frame.is_library ? "library" : "own" },
      `${frame.file}:${frame.line} in ${frame.function}\n    ${frame.code}\n`,
    ),
  );
  return block("Stack trace", lines);
}

function turnOf(one) {
  return [
    h(
      "p",
      {},
      h("b", {}, one.method),
      ` has been running for ${duration(one.runs_for_s)}`,
      one.callers.length ? `, called by ${one.callers.join(" → ")}` : "",
    ),
    one.awaits.length
      ? h(
          "p",
          {},
          "It is waiting for ",
          one.awaits.map((call, index) => [
            index ? ", " : "",
            call.kind ? grain(call.kind, call.identity) : call.identity,
            call.method ? `.${call.method}` : "",
          ]),
        )
      : null,
    stack(one.stack),
  ];
}

function grainCard(view, hasActions, title = null) {
  const { record, report } = view;
  const facts = [];
  if (record.member_id) {
    facts.push(`token ${record.token}`);
    if (record.lease_age_s !== null) facts.push(`lease renewed ${duration(record.lease_age_s)} ago`);
  }
  const isLate = record.lease_age_s !== null && report?.may_act_s > 0 && report.may_act_s < record.lease_age_s;
  if (isLate) facts.push(`renewal is late: the lease is valid for another ${duration(report.may_act_s)}`);
  if (report?.age_s) facts.push(`active for ${duration(report.age_s)}`);
  const name = `${view.kind}/${view.identity.slice(0, 100)}`;
  const end = () =>
    act(
      "deactivate",
      { member_id: view.member_id, name: nameOf(view.kind, view.identity), token: report.token },
      `Deactivate ${name}? Its running turn is cancelled, and the next call reactivates it.`,
      `Deactivating ${name}. The next call reactivates it.`,
    );
  return h(
    "section",
    { class: "card" },
    title,
    h(
      "p",
      {},
      report?.state === "not here"
        ? h("b", {}, "not active")
        : [h("b", {}, report?.state ?? view.error), view.member_id ? [" on ", member(view.member_id)] : ""],
    ),
    facts.length ? h("p", { class: "quiet" }, facts.join(" · ")) : null,
    report?.failure ? h("p", { class: "bad" }, report.failure) : null,
    (report?.turns ?? []).map(turnOf),
    report?.waiting_count
      ? [
          h("p", {}, `Queued messages: ${number(report.waiting_count)}`),
          table(
            [
              ["method", (row) => row.method],
              ["called by", (row) => row.caller || h("span", { class: "quiet" }, "a client")],
              ["times out in", (row) => duration(row.gives_up_in_s), { number: true }],
            ],
            report.waiting,
          ),
        ]
      : null,
    hasActions && report?.token
      ? h("p", {}, h("button", { "aria-label": `Deactivate ${name}`, onclick: end }, "Deactivate"))
      : null,
  );
}

// The grain's declared state. Values are JSON, rendered as text.
function stateOf(state) {
  return [
    h("h2", {}, "State"),
    h("p", { class: "quiet" }, state.source),
    state.states.map((one) => [
      h("h3", {}, one.name),
      one.note ? h("p", { class: "quiet" }, one.note) : null,
      block(`State ${one.name}`, JSON.stringify(one.value, null, 2)),
    ]),
  ];
}

function grainPage(found) {
  const [first, ...others] = found.grains;
  return [
    heading(`${first.kind}/${first.identity}`, {
      class: "name",
      title: `${first.kind}/${first.identity}`.slice(0, 1000),
    }),
    h(
      "ul",
      { class: found.is_stuck ? "news" : "news good", "aria-label": "Diagnosis" },
      found.findings.map((text) => h("li", {}, text)),
    ),
    grainCard(first, found.has_actions),
    found.state ? stateOf(found.state) : null,
    others.length ? h("h2", {}, "Waiting for") : null,
    others.map((view) => grainCard(view, found.has_actions, h("h3", {}, grain(view.kind, view.identity)))),
  ];
}

// The user typed an identity without a kind.
function kindsOf(identity, view) {
  const kinds = view.kinds
    .map((kind) => kind.name)
    .filter((name) => !name.startsWith("dbgrains."))
    .sort();
  return [
    heading(`Which ${identity.slice(0, 100)}?`),
    kinds.length
      ? h(
          "ul",
          {},
          kinds.map((kind) => h("li", {}, grain(kind, identity))),
        )
      : h("p", {}, "No member hosts a kind."),
  ];
}

// --- requests ----------------------------------------------------------------------------------------------

async function ask(path, options = {}) {
  const headers = { ...(token ? { Authorization: `Bearer ${token}` } : {}), ...options.headers };
  const answer = await fetch(`api/${path}`, { ...options, headers, signal: AbortSignal.timeout(30000) });
  if (!answer.ok) throw new Error(await answer.text());
  // Fencing tokens can exceed the 53 bits of a number, so read them as strings. Quotes within strings are escaped, so
  // users' text does not match.
  return JSON.parse((await answer.text()).replace(/([{,]"token":)(\d{16,})(?=[,}])/g, '$1"$2"'));
}

// `nextUrl` is for an action that removes the subject of the current page.
async function act(name, body, question, answer, nextUrl = null) {
  if (!window.confirm(question)) return;
  try {
    const { found, changed } = await ask(name, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify(body),
    });
    done.textContent = `${time(Date.now() / 1000)}: ${changed === false ? "Nothing to do: the state of the run has changed." : found === false ? "Nothing to do: it was already retried or removed." : answer}`;
    if (nextUrl) location.hash = nextUrl;
    else refresh();
  } catch (error) {
    window.alert(error.message);
  }
}

const PAGES = {
  __proto__: null,
  "": clusterPage,
  kinds: kindsPage,
  extensions: extensionsPage,
  reminders: remindersPage,
  grain: grainPage,
  grains: grainsPage,
  topic: topicPage,
  workflows: workflowsPage,
  run: runPage,
};

// The current page and its URL-encoded grain name. The user may have edited the URL.
function route() {
  const [page, ...rest] = location.hash.replace(/^#\/?/, "").split("/");
  try {
    return [page, encodeURIComponent(decodeURIComponent(rest.join("/")))];
  } catch {
    return [page, encodeURIComponent(rest.join("/"))];
  }
}

function show(found) {
  if (!found) return;
  last = found;
  const [page, name] = route();
  const identity = page === "grain" && found.kinds ? decodeURIComponent(name) : null;
  renew(identity === null ? (PAGES[page] ?? clusterPage)(found, { table, act }) : kindsOf(identity, found));
  if (isNew) document.getElementById("heading")?.focus({ preventScroll: true });
  isNew = false;
}

async function refresh() {
  const mine = ++turn; // responses can arrive out of order
  const [page, name] = route();
  try {
    const found = await ask(
      page === "grain" && name.includes("%2F")
        ? `grain?name=${name}`
        : ["grains", "topic", "workflows", "run"].includes(page)
          ? `${page}?name=${name}`
          : page === "reminders"
            ? page
            : "cluster",
    );
    if (mine !== turn) return;
    heard = Date.now();
    cluster = found.cluster;
    entitle();
    document.body.classList.remove("stale");
    status.className = "";
    status.removeAttribute("role"); // do not announce the time to screen readers
    const isCopied = last !== null && !getSelection().isCollapsed; // do not disturb a text selection
    status.textContent = isCopied
      ? "Updates are paused while text is selected"
      : `Cluster ${cluster}, as of ${time(heard / 1000)}`;
    if (!isCopied) show(found);
  } catch (error) {
    if (mine !== turn) return;
    document.body.classList.add("stale");
    const text =
      error instanceof TypeError || error.name === "TimeoutError"
        ? `No response since ${time(heard / 1000)}. Is the dashboard still running?`
        : error.message;
    if (status.className === "bad" && status.textContent === text) return; // a screen reader would repeat it
    status.className = "bad";
    status.setAttribute("role", "alert");
    status.textContent = text;
  }
}

// Tabs, the history and screen readers identify pages by their titles.
function entitle() {
  const [page, name] = route();
  const link = document.querySelector("nav a[aria-current]");
  const title = ["grain", "topic", "run"].includes(page)
    ? decodeURIComponent(name).slice(0, 100)
    : page && link
      ? link.textContent
      : "";
  document.title = [title, cluster, "dbgrains"].filter(Boolean).join(" · ");
}

async function run() {
  for (;;) {
    if (!document.hidden && pause.getAttribute("aria-pressed") === "false") await refresh();
    await new Promise((resolve) => setTimeout(resolve, INTERVAL_MS));
  }
}

function enter() {
  const given = /^#token=(.+)$/.exec(location.hash);
  if (given) {
    localStorage.setItem("dbgrains-token", given[1]); // shared with other tabs, but not other ports
    history.replaceState(null, "", "#/");
  }
  token = localStorage.getItem("dbgrains-token") ?? "";
  const [page, name] = route();
  for (const link of document.querySelectorAll("nav a")) {
    link.getAttribute("href") === `#/${page}`
      ? link.setAttribute("aria-current", "page")
      : link.removeAttribute("aria-current");
  }
  document.getElementById("name").value = page === "grain" ? decodeURIComponent(name) : "";
  entitle();
}

window.addEventListener("hashchange", () => {
  enter();
  last = null;
  isNew = true;
  main.replaceChildren();
  done.textContent = "";
  window.scrollTo(0, 0);
  refresh();
});

document.getElementById("find").addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = `#/grain/${encodeURIComponent(document.getElementById("name").value.trim())}`;
});

document.getElementById("skip").addEventListener("click", () => (document.getElementById("heading") ?? main).focus());

pause.addEventListener("click", () => {
  const paused = pause.getAttribute("aria-pressed") === "false";
  pause.setAttribute("aria-pressed", paused);
  pause.textContent = paused ? "Paused" : "Pause";
  if (!paused) refresh();
});

document.addEventListener("keydown", (event) => {
  if (event.key === "/" && !event.ctrlKey && !event.metaKey && document.activeElement.tagName !== "INPUT") {
    event.preventDefault();
    document.getElementById("name").focus();
  }
});

enter();
run();
