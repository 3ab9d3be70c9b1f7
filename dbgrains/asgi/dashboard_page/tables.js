// Tables and expandable lists. Sorting or expanding one dispatches "tablechange" on the document.

import { h } from "./elements.js";

const COLLAPSED_ROWS = 12;

const expanded = new Set(); // the keys of the expanded lists
let sortField = ""; // empty for the default order

// Columns are [title, cell, options]. `number` aligns right, `extra` is hidden on phones, and `by` is the field that
// `sortRows` uses after the title is clicked. `below` renders full-width content in a separate row.
export function table(columns, rows, below = () => null) {
  const body = rows.map((row) => bodyRows(columns, row, below(row)));
  return h("table", {}, h("thead", {}, h("tr", {}, columns.map(headerCell))), h("tbody", {}, body));
}

const cellClass = ({ number, extra } = {}) =>
  [number && "number", extra && "extra"].filter(Boolean).join(" ") || undefined;

function headerCell([title, , options = {}]) {
  return h(
    "th",
    { class: cellClass(options), scope: "col", "aria-sort": options.by === sortField && "descending" },
    options.by ? sortButton(title, options.by) : title,
  );
}

function bodyRows(columns, row, details) {
  const cells = columns.map(([, cell, options]) => h("td", { class: cellClass(options) }, cell(row)));
  if (!details) return h("tr", {}, cells);
  return [h("tr", { class: "goes-on" }, cells), h("tr", {}, h("td", { colspan: columns.length }, details))];
}

// A copy of `rows` in descending order of the column that the user chose, or else sorted by `compareDefault`.
export function sortRows(rows, compareDefault) {
  return [...rows].sort(sortField ? (a, b) => (b[sortField] ?? 0) - (a[sortField] ?? 0) : compareDefault);
}

function sortButton(title, field) {
  const toggle = () => {
    sortField = sortField === field ? "" : field;
    document.dispatchEvent(new Event("tablechange"));
  };
  return h(
    "button",
    { class: "order", title: "Sort descending, or restore the default order", onclick: toggle },
    sortField === field ? `${title} ↓` : title,
  );
}

// The first rows of a long list, with a button for the others. A list that the server has cut ends with its `notice`.
export function expandableList(key, rows, renderRows, notice = null) {
  if (rows.length <= COLLAPSED_ROWS) return [renderRows(rows), notice];
  const button = (text) => h("p", {}, h("button", { onclick: () => toggleExpanded(key) }, text));
  if (expanded.has(key)) return [renderRows(rows), notice, button("Show less")];
  return [renderRows(rows.slice(0, COLLAPSED_ROWS)), button(notice ? "Show more" : `Show all ${rows.length}`)];
}

// A button that shows or hides `content`.
export function folded(title, content) {
  const isExpanded = expanded.has(title);
  const attributes = { "aria-label": title, "aria-expanded": String(isExpanded), onclick: () => toggleExpanded(title) };
  return [h("p", {}, h("button", attributes, `${isExpanded ? "▾" : "▸"} ${title}`)), isExpanded ? content : null];
}

function toggleExpanded(key) {
  if (!expanded.delete(key)) expanded.add(key);
  document.dispatchEvent(new Event("tablechange"));
}
