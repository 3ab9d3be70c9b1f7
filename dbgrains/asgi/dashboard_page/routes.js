// Maps the URL fragment to a page, and to the API path of its data.

import { clusterPage } from "./cluster.js";
import { chooseKindPage, grainPage } from "./grain.js";
import { grainsPage, kindsPage } from "./kinds.js";
import { remindersPage } from "./reminders.js";
import { pageUrl, selection } from "./selection.js";
import { decoded } from "./texts.js";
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

const FILTERS = {
  __proto__: null,
  kinds: "Filter kinds and methods",
  extensions: "Filter topics",
  topic: "Filter subscribers",
  reminders: "Filter by grain, method, group or error",
  workflows: "Runs of one exact identity",
};

// The current page and its URL-encoded grain name. The user may have edited the URL.
export function currentRoute() {
  const [page, ...rest] = pageUrl().replace(/^#\/?/, "").split("/");
  return [page, encodeURIComponent(decoded(rest.join("/")))];
}

function apiName([page, name]) {
  if (page === "grain") return name.includes("%2F") ? "grain" : "search";
  if (["search", "grains", "topic", "workflows", "run", "reminders"].includes(page)) return page;
  return ["kinds", "extensions"].includes(page) ? "activity" : "cluster";
}

export const apiPath = (route) =>
  [apiName(route), [route[1] && `name=${route[1]}`, String(selection())].filter(Boolean).join("&")]
    .filter(Boolean)
    .join("?");

// The label of the page's filter, if it has one.
export const filterLabel = ([page, name]) => (page === "workflows" && !name ? undefined : FILTERS[page]);

export function pageContent([page, name], view) {
  if (view.matches) return chooseKindPage(decodeURIComponent(name), view);
  return (PAGES[page] ?? clusterPage)(view);
}
