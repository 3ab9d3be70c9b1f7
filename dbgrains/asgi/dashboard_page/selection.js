// The part of a page's long lists that the user has selected: a text to find, and a number of rows. Both are in the
// URL, after the page's name. A change dispatches "listselection" on the document.

import { h } from "./elements.js";

const ROWS = 100;
const ROWS_MAX = 1000; // as in management/member/messages.py
const QUERY = /\?((?:find|rows)=[^?]*)$/;

export const pageUrl = () => location.hash.replace(QUERY, "");
export const selection = () => new URLSearchParams(QUERY.exec(location.hash)?.[1]);
export const findText = () => selection().get("find") ?? "";
export const matchesFilter = (text) => text.toUpperCase().includes(findText().toUpperCase());

export function select(name, value) {
  const query = selection();
  if (value) query.set(name, value);
  else query.delete(name);
  history.replaceState(history.state, "", `${pageUrl()}${query.size ? "?" : ""}${query}`);
  document.dispatchEvent(new Event("listselection"));
}

// The notice under a list that is cut. `canGrow`: the server has more rows to send.
export function cutNotice(text, canGrow = false) {
  const rows = Number(selection().get("rows") ?? ROWS);
  const more = () => select("rows", Math.min(ROWS_MAX, 3 * rows));
  return h(
    "p",
    { class: "quiet" },
    text,
    canGrow && rows < ROWS_MAX ? [" ", h("button", { onclick: more }, "Load more")] : null,
  );
}
