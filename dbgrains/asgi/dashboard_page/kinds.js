// The pages of kinds: their call statistics, and the stored grains of one kind.

import { h } from "./elements.js";
import { fromReports } from "./problems.js";
import { cutNotice, matchesFilter } from "./selection.js";
import { expandableList, folded, table } from "./tables.js";
import { counted, duration, grain, grains, heading, member as memberLabel, number, rate } from "./texts.js";
import { workflowRates } from "./workflows.js";

export const kindsPage = (view) => [heading("Kinds"), fromReports(view, () => kindsContent(view))];

const plainName = (name) => h("span", { class: "name" }, name);

function kindsContent(view) {
  const kinds = view.kinds.filter((kind) => matchesFilter(kind.name));
  const methods = view.methods.filter((row) => matchesFilter(`${row.kind}.${row.method}`));
  const internal = new Set(view.application.internal_kinds);
  const callsTable = (rows, title, cell) =>
    rows.length
      ? table(
          [
            ["grain", ({ row }) => grain(row.kind, row.identity)],
            [title, cell, { number: true }],
            ["member", (entry) => memberLabel(entry.member_id), { extra: true }],
          ],
          rows,
        )
      : h("p", { class: "quiet" }, view.measured_s ? "No calls." : "Collecting data.");
  return [
    kindsTable(
      "kinds",
      kinds.filter((kind) => !internal.has(kind.name)),
      (name) => (view.listed.includes(name) ? grains(name, "", name) : plainName(name)),
      view.partial.includes("kinds") ? cutNotice("Kinds with fewer active grains may be missing.", true) : null,
    ),
    workflowRates(view),
    h("h2", {}, "Methods"),
    h(
      "p",
      { class: "quiet" },
      view.measured_s
        ? `Calls completed in the last ${counted(view.measured_s, "second")}. Running calls are on the `
        : "Collecting data. Running calls are on the ",
      h("a", { href: "#/" }, "Cluster page"),
      ". An error with a code, such as sold_out, or with keep_class counts as a rejection.",
    ),
    methodsTable(
      "methods",
      methods.filter((row) => !internal.has(row.kind)),
      view.partial.includes("methods")
        ? cutNotice(
            "Methods with fewer calls may be missing, also from the rates of their kinds. Filter to find one.",
            true,
          )
        : null,
    ),
    h(
      "div",
      { class: "columns" },
      h(
        "section",
        {},
        h("h2", {}, "Busiest grains"),
        callsTable(view.application.busiest, "calls/s", ({ row }) => rate(row.calls_per_s)),
      ),
      h(
        "section",
        {},
        h("h2", {}, "Slowest grains"),
        callsTable(view.application.slowest, "longest call", ({ row }) => duration(row.longest_s)),
      ),
    ),
    folded("Internal kinds", [
      h(
        "p",
        { class: "quiet" },
        "dbgrains uses these grains for job queues, topics, limits and the runs of workflows.",
      ),
      kindsTable(
        "internal kinds",
        kinds.filter((kind) => internal.has(kind.name)),
        plainName,
      ),
      h("h2", {}, "Internal methods"),
      methodsTable(
        "internal methods",
        methods.filter((row) => internal.has(row.kind)),
      ),
    ]),
  ];
}

const kindsTable = (key, kinds, label, notice) =>
  expandableList(
    key,
    kinds,
    (visible) =>
      table(
        [
          ["kind", (kind) => label(kind.name)],
          ["active", (kind) => number(kind.active), { number: true }],
          ["starting, stopping", (kind) => number(kind.changing), { number: true, extra: true }],
          ["calls/s", (kind) => rate(kind.calls_per_s), { number: true }],
          ["errors/s", (kind) => rate(kind.errors_per_s), { number: true }],
          ["members", (kind) => number(kind.members), { number: true, extra: true }],
        ],
        visible,
      ),
    notice,
  );

const methodsTable = (key, methods, notice) =>
  expandableList(
    key,
    methods,
    (visible) =>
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
        visible,
      ),
    notice,
  );

// A page of the names of all stored grains of a kind.
export function grainsPage(view) {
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
