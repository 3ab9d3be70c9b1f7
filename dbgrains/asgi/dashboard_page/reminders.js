// The Jobs page: failed, overdue and upcoming jobs and reminders, and the backlog by group.

import { runAction } from "./actions.js";
import { h } from "./elements.js";
import { cutNotice, findText } from "./selection.js";
import { expandableList, table } from "./tables.js";
import { block, decoded, duration, grain, heading, nameOf, number, when } from "./texts.js";

export const JOB_PROBLEMS = { no_method: "Jobs whose method no member has", overdue: "Overdue jobs" };

export const problemCount = ({ counts, is_partial: isPartial }, problem) =>
  counts[problem] ? `${isPartial ? "at least " : ""}${number(counts[problem])}` : "";

const UNREAD =
  "The dashboard reads only the first pages of each queue. dbgrains reminders --limit 0 lists all entries.";

export function remindersPage(view) {
  const list = (key, order, isPartial, noneText) => {
    const [rows, total] = [view[key], view.totals[key]];
    const none = findText() || isPartial ? "None found." : noneText;
    const totalText = `${isPartial ? "at least " : ""}${number(total)}`;
    const notice = [
      rows.length < total ? cutNotice(`Showing the ${order} ${number(rows.length)} of ${totalText}.`, true) : null,
      isPartial ? cutNotice(UNREAD) : null,
    ];
    if (!rows.length) return [h("p", { class: "quiet" }, none), notice];
    return reminderTable(key, rows, view.has_actions && key !== "next", notice.some(Boolean) ? notice : null);
  };
  const failedCount = `${view.has_more_failed ? "at least " : ""}${number(view.totals.failed)}`;
  return [
    heading(
      `Failed jobs and reminders${view.totals.failed ? `: ${failedCount}` : ""}${findText() ? " (filtered)" : ""}`,
    ),
    view.retry_command && (view.failed.length < view.totals.failed || view.failed.some((row) => !row.is_handled))
      ? [
          h(
            "p",
            { class: "quiet" },
            `They have no attempts left. This command retries all ${findText() ? "matches " : ""}without on_failure. Add your --redis or --postgres option:`,
          ),
          block("Command", retryCommand(view)),
        ]
      : null,
    list("failed", "newest", view.has_more_failed, "None."),
    view.silent.length
      ? h("p", { class: "bad" }, `No answer about overdue jobs from ${view.silent.join(", ")}.`)
      : null,
    backlogSection(view.problems.backlog, view.groups),
    Object.entries(JOB_PROBLEMS)
      .filter(([problem]) => view.problems.counts[problem])
      .map(([problem, title]) => [
        h("h2", {}, `${title}: ${problemCount(view.problems, problem)}`),
        list(problem, "oldest", false, "None."),
        view.problems.examples[problem].length < view.problems.counts[problem]
          ? cutNotice("These are examples. The others are in the next list.")
          : null,
      ]),
    h("h2", {}, "Upcoming"),
    list("next", "first", view.is_partial, "Nothing else is scheduled."),
  ];
}

// `shown` are the backlog's groups that match the filter.
function backlogSection(backlog, shown) {
  if (!backlog?.count && !backlog?.is_partial) return null;
  const count = (value) => `${backlog.is_partial ? "at least " : ""}${number(value)}`;
  const others = backlog.groups.reduce((left, row) => left - row.count, backlog.count);
  const columns = [
    ["group", (row) => h("span", { class: row.group ? "name" : "quiet" }, row.group || "(no group)")],
    ["waiting", (row) => count(row.count), { number: true }],
    ["longest wait", (row) => (row.age_s ? duration(row.age_s) : "<\u00a01\u00a0s"), { number: true }],
  ];
  return [
    h("h2", {}, `Backlog: ${count(backlog.count)}`),
    shown.length
      ? expandableList("backlog", shown, (visible) => table(columns, visible))
      : h("p", { class: "quiet" }, "None found."),
    others ? cutNotice(`Only the oldest and largest groups are listed. The others have ${number(others)}.`) : null,
    backlog.is_partial
      ? cutNotice("Not all of the backlog was counted: it is very long, or a member has not reported its part.")
      : null,
  ];
}

// The section for a grain's page.
export function grainJobs({ rows, error, is_partial: isPartial }, canRetry) {
  if (!rows)
    return h(
      "p",
      { class: error ? "bad" : "quiet" },
      error ? `Cannot check its jobs: ${error}` : "Checking its jobs …",
    );
  return [
    rows.length ? [h("h2", {}, "Failed and late jobs"), reminderTable("grain jobs", rows, canRetry)] : null,
    isPartial ? cutNotice("Not all jobs were searched. dbgrains reminders --limit 0 lists all entries.") : null,
  ];
}

// `dbgrains jobs` skips reminders, so it is enough only if all failures are jobs, whose methods include a receiver.
const retryCommand = ({ failed, totals, has_more_failed: hasMore, retry_command: command }) =>
  !hasMore && !findText() && failed.length === totals.failed && failed.every((row) => row.method.includes("/"))
    ? command.replace("dbgrains reminders", "dbgrains jobs")
    : command;

const methodText = (row) => decoded(row.method).replace(/^dbgrains\.topic\/(.+)\.dbgrains\.publish$/, "publish to $1");

// The method of a job includes its receiver, and its name is an id. A reminder's name is chosen by the application.
const methodLabel = (row) => [
  h("span", { class: "name" }, methodText(row)),
  row.name === row.method ? null : h("div", { class: "name quiet" }, row.name),
  row.is_urgent ? h("div", { class: "quiet" }, "urgent") : null,
  row.group ? h("div", { class: "name quiet" }, `group ${row.group}`) : null,
];

const schedule = (row) => row.cron || (row.every_us ? `every ${duration(Number(row.every_us) / 1e6)}` : "once");

const dueCell = (row) => [
  when(row.due_us),
  row.retry_us ? [h("div", { class: "quiet" }, "next try"), when(row.retry_us, "2-digit")] : null,
];

const retryButton = (row) =>
  h(
    "button",
    {
      "aria-label": `Retry ${row.name} of ${row.kind}/${row.identity}`,
      onclick: () =>
        runAction(
          "retry",
          { name: nameOf(row.kind, row.identity), reminder: row.name },
          `Retry ${methodText(row)} of ${row.kind}/${row.identity.slice(0, 100)} now?`,
          `Retrying ${row.name} of ${row.kind}/${row.identity.slice(0, 100)}. If all attempts fail, it returns to this list.`,
        ),
    },
    "Retry",
  );

const reminderTable = (key, rows, canRetry, notice) =>
  expandableList(
    key,
    rows,
    (visible) =>
      table(
        [
          ["grain", (row) => grain(row.kind, row.identity)],
          ["method", methodLabel],
          ["schedule", schedule, { extra: true }],
          ["attempts", (row) => number(row.failures), { number: true, extra: true }],
          ["due", dueCell, { number: true }],
        ],
        visible,
        (row) =>
          row.error
            ? [
                row.is_handled ? "Passed to on_failure: " : canRetry ? retryButton(row) : null,
                h("span", { class: "bad" }, row.error),
              ]
            : null,
      ),
    notice,
  );
