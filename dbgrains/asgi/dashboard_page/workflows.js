// The pages of workflows: their runs by state, and the timeline of one run.

import { runAction } from "./actions.js";
import { h } from "./elements.js";
import { toJson } from "./json.js";
import { findText, matchesFilter } from "./selection.js";
import { askForSignal } from "./signal.js";
import { table } from "./tables.js";
import { block, counted, duration, grain, heading, nameOf, number, rate, when } from "./texts.js";
import { axisOf, seconds, track } from "./timeline.js";

const STATES = [
  "running",
  "waiting",
  "failing",
  "unhosted",
  "paused",
  "blocked",
  "failed",
  "declined",
  "done",
  "cancelled",
];
const PROBLEMS = ["failing", "unhosted", "paused", "blocked", "failed"];
const UNFINISHED = ["running", "waiting", "paused", "blocked"];
const DUE = { waiting: "next timer", paused: "resumes" };

const COMMANDS = [
  {
    title: "Retry",
    states: ["failing", "paused", "blocked"],
    effect: "A step that keeps failing or has no usable result runs again now.",
    reply: "Retrying",
  },
  {
    title: "Retry",
    command: "retry_failed",
    states: ["failed"],
    isUseless: (view) => view.retry_refusal,
    effect:
      "The step that ended it gets all its attempts again. Check first that no other code has compensated for it.",
    reply: "Retrying",
  },
  {
    title: "Cancel",
    states: UNFINISHED,
    isUseless: (view) => view.is_cancelling,
    effect: "Its cleanup steps still run, so the cancellation waits while it is blocked or paused.",
    reply: "Requested the cancellation of",
  },
  {
    title: "Terminate",
    states: UNFINISHED,
    effect: "Its cleanup steps do not run, and its children continue.",
    reply: "Terminated",
  },
  {
    title: "Delete",
    states: ["failed", "done", "cancelled"],
    effect: "Its history and result are lost.",
    reply: "Deleted",
  },
];

const listUrl = (workflow, state = "", cursor = "", identity = "") =>
  `#/workflows/${encodeURIComponent(nameOf(workflow, `${state === "unhosted" ? "" : state}/${cursor}`))}${identity ? `?find=${encodeURIComponent(identity)}` : ""}`;
export const runsOfGrainLink = (workflow, identity) =>
  h("a", { class: "name", href: listUrl(workflow, "", "", identity) }, workflow);
export const runLink = (id) => h("a", { class: "name", href: `#/run/${encodeURIComponent(id)}`, title: id }, id);
export const badge = (state) => (state ? h("span", { class: `badge is-${state}` }, state) : null);
const date = (timestamp) => (timestamp ? when(seconds(timestamp) * 1e6) : "");
const between = (from, to) => duration(seconds(to) - seconds(from));

export const isWorkflow = (view, kind) => view.application.workflows.some(({ name }) => name === kind);

// The section for the Kinds page. The counts arrive later than the rates.
export function workflowRates({ application, run_problems: counts }) {
  const workflows = application.workflows.filter(({ name }) => matchesFilter(name));
  if (!workflows.length) return null;
  const runs = (state) => [
    `${state} runs`,
    ({ name }) => (counts?.[name] ? h("a", { href: listUrl(name, state) }, number(counts[name][state])) : "…"),
    { number: true },
  ];
  const columns = [
    ["workflow", ({ name }) => h("a", { class: "name", href: listUrl(name) }, name)],
    ["starts/s", (row) => rate(row.starts_per_s), { number: true }],
    runs("declined"),
    runs("failed"),
  ];
  return [h("h2", {}, "Workflows"), table(columns, workflows)];
}

// The lines for the Cluster page.
export function runProblems(counts) {
  return Object.entries(counts ?? {}).flatMap(([workflow, of]) =>
    PROBLEMS.filter((state) => of[state]).map((state) =>
      h("li", {}, h("a", { href: listUrl(workflow, state) }, `${counted(of[state], `${state} run`)} of ${workflow}`)),
    ),
  );
}

export function workflowsPage(view) {
  const names = Object.keys(view.counts);
  const count = (name, state) =>
    h(
      "a",
      {
        class: `badge is-${state}`,
        href: listUrl(name, state),
        "aria-current": name === view.workflow && state === view.state && "true",
      },
      `${state === "failing" ? "of which " : ""}${number(view.counts[name][state])} ${state}`,
    );
  return [
    heading("Workflows"),
    names.length
      ? table(
          [
            ["workflow", (name) => h("a", { class: "name", href: listUrl(name) }, name)],
            [
              "runs",
              (name) =>
                h(
                  "div",
                  { class: "row" },
                  STATES.filter((state) => view.counts[name][state]).map((state) => count(name, state)),
                ),
            ],
          ],
          names,
        )
      : h("p", { class: "quiet" }, "No member hosts a workflow."),
    view.page ? runList(view) : null,
  ];
}

function runList({ workflow, state, page }) {
  const title = h(
    "h2",
    {},
    `Runs of ${workflow}${state ? `: ${state}` : ""}${findText() ? `, for ${findText()}` : ""}`,
  );
  if (page.is_sorting) return [title, h("p", { class: "quiet" }, "Sorting the runs of an earlier release, once…")];
  return [
    title,
    page.runs.length
      ? table(
          [
            ["run", (run) => runLink(run.id)],
            ["state", (run) => badge(run.cause || run.state)],
            ["started", (run) => date(run.started_at), { number: true, extra: true }],
            ["updated", (run) => date(run.updated_at), { number: true }],
          ],
          page.runs,
          (run) =>
            run.problem
              ? h("span", { class: run.cause === "declined" ? "quiet" : "bad" }, run.problem.split("\n")[0])
              : null,
        )
      : h("p", { class: "quiet" }, "None."),
    page.next ? h("p", {}, h("a", { href: listUrl(workflow, state, page.next, findText()) }, "Next page")) : null,
  ];
}

export function runPage(view) {
  const { run } = view;
  const hasActions = view.has_actions && view.takes_commands;
  const applies = ({ states, isUseless }) =>
    (states.includes(run.state) || states.includes(run.cause)) && !isUseless?.(view);
  const [problem, ...traceback] = run.problem.split("\n");
  const button = ({ title, command = title.toLowerCase(), effect, reply }) =>
    h(
      "button",
      {
        "aria-label": `${title} ${run.id}`,
        onclick: () =>
          runAction(
            "change-run",
            { id: run.id, command },
            `${title} ${run.id}? ${effect}`,
            `${reply} ${run.id}.`,
            title === "Delete" ? listUrl(view.workflow) : null,
          ),
      },
      title,
    );
  const awaited = view.rows.findLast((row) => row.type === "wait" && !row.periods.at(-1).ended_at)?.name ?? "";
  const signalButton = h(
    "button",
    { "aria-label": `Signal ${run.id}`, onclick: () => askForSignal(run.id, awaited) },
    "Signal",
  );
  const figures = [
    [run.cause || run.state, "state", `is-${run.cause || run.state}`],
    [date(run.started_at), "started"],
    [between(run.started_at, view.until), "duration"],
  ];
  if (view.due_at) figures.push([date(view.due_at), DUE[run.state] ?? "kept until"]);
  const value = (title, data) => (data === null ? null : [h("h2", {}, title), block(title, toJson(data, 2))]);
  return [
    heading(run.id, { class: "name" }),
    h(
      "div",
      { class: "row" },
      h(
        "p",
        { class: "quiet" },
        "A run of ",
        h("a", { href: listUrl(view.workflow) }, view.workflow),
        " for ",
        grain(view.kind, view.identity),
        view.parent ? [", started by ", runLink(view.parent)] : null,
      ),
      hasActions && UNFINISHED.includes(run.state) ? signalButton : null,
      hasActions ? COMMANDS.filter(applies).map(button) : null,
    ),
    view.is_cancelling ? h("p", {}, h("b", {}, "Cancellation requested."), ` ${view.cancellation_delay}`) : null,
    view.retry_refusal ? h("p", { class: "quiet" }, `The ${view.retry_refusal}.`) : null,
    run.problem
      ? h(
          "ul",
          { class: run.cause === "declined" ? "news good" : "news", "aria-label": "Problem" },
          h("li", {}, problem),
        )
      : null,
    traceback.length ? block("Traceback", traceback.join("\n")) : null,
    h(
      "ul",
      { class: "figures" },
      figures.map(([text, name, style]) => h("li", {}, h("b", { class: style }, text), h("span", {}, name))),
    ),
    h("h2", {}, "Timeline"),
    view.omitted ? h("p", { class: "quiet" }, `Earlier rows that are not shown: ${number(view.omitted)}.`) : null,
    view.rows.length ? timeline(view) : h("p", { class: "quiet" }, "No steps, waits or children."),
    view.has_values
      ? [value("Arguments", view.arguments), value("Result", view.result)]
      : h(
          "p",
          { class: "quiet" },
          "Arguments and results are hidden. Operators see them with --states, if the members allow it.",
        ),
  ];
}

function timeline(view) {
  const axis = axisOf(view);
  const start = (row) => row.periods[0].started_at;
  const last = (row) => row.periods.at(-1);
  // A long identity would push the method's name out of its cell.
  const label = (row) =>
    row.name.replace(/^(.*)\./, (prefix, target) => (target === `${view.kind}/${view.identity}` ? "self." : prefix));
  return h(
    "div",
    { class: "timeline" },
    table(
      [
        [
          "what",
          (row) =>
            h(
              "div",
              { class: "what" },
              h("span", { class: "quiet" }, row.type),
              row.type === "child" ? runLink(row.name) : h("span", { class: "name", title: row.name }, label(row)),
            ),
        ],
        [axis.long.length ? "time (shaded gaps are shortened)" : "time", (row) => track(row, axis)],
        [
          "start",
          (row) => h("time", { title: start(row) }, `+${between(view.run.started_at, start(row))}`),
          { number: true, extra: true },
        ],
        [
          "duration",
          (row) => (last(row).outcome ? between(start(row), last(row).ended_at ?? view.until) : ""),
          { number: true, extra: true },
        ],
        ["outcome", (row) => badge(last(row).outcome), { number: true }],
      ],
      view.rows,
      details,
    ),
  );
}

// The errors and the value of a row. Of many attempts, only the first and the latest are sent.
function details(row) {
  const attempt = (index) =>
    row.attempts > 1 ? `Attempt ${index ? row.attempts - row.periods.length + index + 1 : 1}: ` : "";
  const lines = row.periods.flatMap((one, index) =>
    one.error ? [h("div", { class: "bad" }, attempt(index), one.error)] : [],
  );
  if (row.value !== null) lines.push(h("code", { class: "quiet" }, toJson(row.value)));
  return lines.length ? h("div", { class: "details" }, lines) : null;
}
