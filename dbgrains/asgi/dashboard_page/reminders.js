// The Jobs page: failed, overdue and upcoming jobs and reminders.

import { runAction } from "./actions.js";
import { h } from "./elements.js";
import { expandableList, table } from "./tables.js";
import { block, duration, grain, heading, nameOf, number, when } from "./texts.js";

export const JOB_PROBLEMS = { no_method: "Jobs whose method no member has", overdue: "Overdue jobs" };

export function remindersPage(view) {
  return [
    heading("Failed jobs and reminders"),
    view.failed.length
      ? [
          h(
            "p",
            { class: "quiet" },
            "They have no attempts left. This command retries those without on_failure. Add your --redis or --postgres option:",
          ),
          block("Command", retryCommand(view)),
          reminderTable("failed", view.failed, view.has_actions),
        ]
      : h("p", { class: "quiet" }, "None."),
    Object.entries(JOB_PROBLEMS)
      .filter(([problem]) => view.problems.counts[problem])
      .map(([problem, title]) => [
        h("h2", {}, `${title}: ${number(view.problems.counts[problem])}`),
        reminderTable(problem, view.problems.examples[problem], view.has_actions),
      ]),
    h("h2", {}, "Upcoming"),
    view.is_partial
      ? h("p", { class: "quiet" }, "Later entries may be missing. The command dbgrains reminders searches them all.")
      : null,
    view.next.length
      ? reminderTable("next", view.next, false)
      : h("p", { class: "quiet" }, view.is_partial ? "None found." : "Nothing is scheduled."),
  ];
}

// `dbgrains jobs` skips reminders, so it is enough only if all failures are jobs, whose methods include a receiver.
const retryCommand = ({ failed, retry_command: command }) =>
  failed.every((row) => row.method.includes("/")) ? command.replace("dbgrains reminders", "dbgrains jobs") : command;

const methodText = (row) => row.method.replace(/^dbgrains\.topic\/(.+)\.dbgrains\.publish$/, "publish to $1");

// The method of a job includes its receiver, and its name is an id. A reminder's name is chosen by the application.
const methodLabel = (row) => [
  h("span", { class: "name" }, methodText(row)),
  row.name === row.method ? null : h("div", { class: "name quiet" }, row.name),
];

const schedule = (row) => row.cron || (row.every_us ? `every ${duration(row.every_us / 1e6)}` : "once");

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

const reminderTable = (key, rows, canRetry) =>
  expandableList(key, rows, (visible) =>
    table(
      [
        ["grain", (row) => grain(row.kind, row.identity)],
        ["method", methodLabel],
        ["schedule", schedule, { extra: true }],
        ["due", (row) => when(row.due_us), { number: true }],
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
  );
