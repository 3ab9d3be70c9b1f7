// The pages of kinds: their call statistics, and the stored grains of one kind.

import { h } from "./elements.js";
import { expandableList, table } from "./tables.js";
import { duration, grain, grains, heading, member as memberLabel, number, rate } from "./texts.js";

export function kindsPage(view) {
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
    expandableList("kinds", view.kinds, (visible) =>
      table(
        [
          ["kind", (kind) => grains(kind.name, "", kind.name)],
          ["active", (kind) => number(kind.active), { number: true }],
          ["starting, stopping", (kind) => number(kind.changing), { number: true, extra: true }],
          ["calls/s", (kind) => rate(kind.calls_per_s), { number: true }],
          ["errors/s", (kind) => rate(kind.errors_per_s), { number: true }],
          ["members", (kind) => number(kind.members), { number: true, extra: true }],
        ],
        visible,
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
    expandableList("methods", view.methods, (visible) =>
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
