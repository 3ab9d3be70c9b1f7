// The pages of kinds: their call statistics, and the stored grains of one kind.

import { h } from "./elements.js";
import { expandableList, folded, table } from "./tables.js";
import { duration, grain, grains, heading, member as memberLabel, number, rate } from "./texts.js";
import { workflowRates } from "./workflows.js";

export function kindsPage(view) {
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
      : h("p", { class: "quiet" }, "No calls.");
  return [
    heading("Kinds"),
    kindsTable(
      "kinds",
      view.kinds.filter((kind) => !internal.has(kind.name)),
      (name) => grains(name, "", name),
    ),
    workflowRates(view),
    h("h2", {}, "Methods"),
    h(
      "p",
      { class: "quiet" },
      view.measured_s
        ? `Calls completed in the last ${number(view.measured_s)} seconds. Running calls are on the `
        : "Collecting data. Running calls are on the ",
      h("a", { href: "#/" }, "Cluster page"),
      ". An error with a code, such as sold_out, or with keep_class counts as a rejection.",
    ),
    methodsTable(
      "methods",
      view.methods.filter((row) => !internal.has(row.kind)),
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
        view.kinds.filter((kind) => internal.has(kind.name)),
        (name) => h("span", { class: "name" }, name),
      ),
      h("h2", {}, "Internal methods"),
      methodsTable(
        "internal methods",
        view.methods.filter((row) => internal.has(row.kind)),
      ),
    ]),
  ];
}

const kindsTable = (key, kinds, label) =>
  expandableList(key, kinds, (visible) =>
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
  );

const methodsTable = (key, methods) =>
  expandableList(key, methods, (visible) =>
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
