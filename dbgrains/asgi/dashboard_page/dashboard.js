// The dashboard's entry point: polls the current page's data, renders it, and handles the header's controls.
//
// All data from the cluster goes through `h`, which creates text nodes and attributes, never HTML.

import { actionResult } from "./actions.js";
import { loadToken, request } from "./api.js";
import { main, patchMain } from "./dom.js";
import { apiPath, currentRoute, filterLabel, pageContent } from "./routes.js";
import { findText, select } from "./selection.js";
import { time } from "./texts.js";

const POLL_INTERVAL_MS = 2000;
const TYPING_PAUSE_MS = 250;

const status = document.getElementById("status");
const pauseButton = document.getElementById("pause");
const filter = document.getElementById("narrow");

let lastView = null;
let lastRequestId = 0;
let lastResponseMs = Date.now();
let clusterName = "";
let hasNavigated = false; // the user has just navigated to this page
let typingTimer = 0;

// The browser would restore the scroll position before the page has its data.
const scrollPositions = new Map(); // by the id of a history entry
let entryId = 0;
history.scrollRestoration = "manual";

function enterHistoryEntry() {
  scrollPositions.set(entryId, window.scrollY);
  entryId = history.state?.entryId ?? Math.random();
  history.replaceState({ entryId }, "");
}

function render(view) {
  if (!view) return;
  lastView = view;
  patchMain(pageContent(currentRoute(), view));
  if (hasNavigated) {
    if (document.activeElement !== filter) document.getElementById("heading")?.focus({ preventScroll: true });
    window.scrollTo(0, scrollPositions.get(entryId) ?? 0);
  }
  hasNavigated = false;
}

function showStatus(text) {
  status.className = "";
  status.removeAttribute("role"); // announce only errors to screen readers
  status.textContent = text;
}

async function refresh() {
  const requestId = ++lastRequestId; // responses can arrive out of order
  const [page, name] = currentRoute();
  try {
    const view = await request(apiPath([page, name]));
    if (requestId !== lastRequestId) return;
    if (view.trimmed) {
      location.replace(`#/search/${encodeURIComponent(view.trimmed)}`);
      return;
    }
    if (view.redirect) {
      location.replace(`#/${view.redirect}/${name}`);
      return;
    }
    lastResponseMs = Date.now();
    clusterName = view.cluster;
    updateTitle();
    document.body.classList.remove("stale");
    const hasSelection = lastView !== null && !getSelection().isCollapsed; // do not disturb a text selection
    showStatus(
      hasSelection
        ? "Updates are paused while text is selected"
        : `Cluster ${clusterName}, as of ${time(view.at ?? lastResponseMs / 1000)}`,
    );
    if (!hasSelection) render(view);
  } catch (error) {
    if (requestId !== lastRequestId) return;
    document.body.classList.add("stale");
    const text =
      error instanceof TypeError || error.name === "TimeoutError"
        ? `No response since ${time(lastResponseMs / 1000)}. Is the dashboard still running?`
        : error.message;
    if (status.className === "bad" && status.textContent === text) return; // a screen reader would repeat it
    status.className = "bad";
    status.setAttribute("role", "alert");
    status.textContent = text;
  }
}

// Tabs, the history and screen readers identify pages by their titles.
function updateTitle() {
  const [page, name] = currentRoute();
  const link = document.querySelector("nav a[aria-current]");
  const title = ["search", "grain", "topic", "run"].includes(page)
    ? decodeURIComponent(name).slice(0, 100)
    : page && link
      ? link.textContent
      : "";
  document.title = [title, clusterName, "dbgrains"].filter(Boolean).join(" · ");
}

async function poll() {
  for (;;) {
    if (!document.hidden && pauseButton.getAttribute("aria-pressed") === "false") await refresh();
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  }
}

function updateHeader() {
  const [page, name] = currentRoute();
  for (const link of document.querySelectorAll("nav a")) {
    link.getAttribute("href") === `#/${page}`
      ? link.setAttribute("aria-current", "page")
      : link.removeAttribute("aria-current");
  }
  document.getElementById("name").value = ["search", "grain"].includes(page) ? decodeURIComponent(name) : "";
  const label = filterLabel([page, name]);
  filter.hidden = !label;
  filter.placeholder = filter.ariaLabel = label ?? "";
  filter.value = findText();
  updateTitle();
}

document.addEventListener("tablechange", () => render(lastView));
document.addEventListener("actiondone", refresh);
document.addEventListener("listselection", refresh);

filter.addEventListener("input", () => {
  clearTimeout(typingTimer);
  const isIdentity = currentRoute()[0] === "workflows";
  typingTimer = setTimeout(() => select("find", isIdentity ? filter.value : filter.value.trim()), TYPING_PAUSE_MS);
});

window.addEventListener("hashchange", () => {
  clearTimeout(typingTimer);
  loadToken();
  enterHistoryEntry();
  updateHeader();
  lastView = null;
  hasNavigated = true;
  main.replaceChildren();
  showStatus("Loading …");
  actionResult.textContent = "";
  window.scrollTo(0, 0);
  refresh();
});

document.getElementById("find").addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = `#/search/${encodeURIComponent(document.getElementById("name").value)}`;
});

document.getElementById("skip").addEventListener("click", () => (document.getElementById("heading") ?? main).focus());

pauseButton.addEventListener("click", () => {
  const paused = pauseButton.getAttribute("aria-pressed") === "false";
  pauseButton.setAttribute("aria-pressed", paused);
  pauseButton.textContent = paused ? "Paused" : "Pause";
  if (!paused) refresh();
});

document.addEventListener("keydown", (event) => {
  if (event.key === "/" && !event.ctrlKey && !event.metaKey && !document.activeElement.matches("input, textarea")) {
    event.preventDefault();
    document.getElementById("name").focus();
  }
});

loadToken();
enterHistoryEntry();
updateHeader();
poll();
