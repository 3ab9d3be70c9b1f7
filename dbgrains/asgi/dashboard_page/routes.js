// Maps the URL fragment to a page, and to the API path of its data.

import { clusterPage } from "./cluster.js";
import { chooseKindPage, grainPage } from "./grain.js";
import { grainsPage, kindsPage } from "./kinds.js";
import { remindersPage } from "./reminders.js";
import { extensionsPage, topicPage } from "./topics.js";
import { runPage, workflowsPage } from "./workflows.js";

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
export function currentRoute() {
  const [page, ...rest] = location.hash.replace(/^#\/?/, "").split("/");
  try {
    return [page, encodeURIComponent(decodeURIComponent(rest.join("/")))];
  } catch {
    return [page, encodeURIComponent(rest.join("/"))];
  }
}

export function apiPath([page, name]) {
  if (page === "grain") return `${name.includes("%2F") ? "grain" : "search"}?name=${name}`;
  if (["search", "grains", "topic", "workflows", "run"].includes(page)) return `${page}?name=${name}`;
  return page === "reminders" ? page : "cluster";
}

export function pageContent([page, name], view) {
  if (view.matches) return chooseKindPage(decodeURIComponent(name), view);
  return (PAGES[page] ?? clusterPage)(view);
}
