// The page of one grain: its diagnosis, turns, mailbox and state, and the grains that it waits for.

import { runAction } from "./actions.js";
import { h } from "./elements.js";
import { toJson } from "./json.js";
import { grainJobs } from "./reminders.js";
import { cutNotice } from "./selection.js";
import { table } from "./tables.js";
import { block, duration, grain, heading, member as memberLabel, nameOf, number } from "./texts.js";
import { badge, runLink, runsOfGrainLink } from "./workflows.js";

export function grainPage(diagnosis) {
  const [first, ...others] = diagnosis.grains;
  return [
    heading(`${first.kind}/${first.identity}`, {
      class: "name",
      title: `${first.kind}/${first.identity}`.slice(0, 1000),
    }),
    h(
      "ul",
      {
        class: diagnosis.is_stuck ? "news" : diagnosis.jobs.rows?.length === 0 ? "news good" : "news unknown",
        "aria-label": "Diagnosis",
      },
      diagnosis.findings.map((text) => h("li", {}, text)),
    ),
    grainCard(first, diagnosis.has_actions),
    grainJobs(diagnosis.jobs, diagnosis.has_actions),
    diagnosis.state ? stateSection(diagnosis.state) : null,
    runsSection([{ identity: first.identity, runs: diagnosis.runs }]),
    others.length ? h("h2", {}, diagnosis.grains.some(holdsOthers) ? "Related grains" : "Waiting for") : null,
    others.map((view) => grainCard(view, diagnosis.has_actions, h("h3", {}, grain(view.kind, view.identity)))),
  ];
}

const holdsOthers = ({ report }) => report?.turns.some((turn) => turn.holds.length);

const PRESENCE = {
  active: ["badge is-done", "active"],
  stored: ["badge is-done", "has stored state"],
  runs: ["badge is-done", "has workflow runs"],
  unknown: ["quiet", "could not be checked"],
  absent: ["quiet", "not active, no stored state"],
};

// The user typed an identity without a kind, or a name that is also an identity.
export function chooseKindPage(text, { matches, first_page: firstPage }) {
  const link = (match) =>
    match === matches[0] && firstPage === "run" ? runLink(text) : grain(match.kind, match.identity);
  const status = ({ presence }) => {
    const [style, text] = PRESENCE[presence];
    return h("span", { class: style }, text);
  };
  const columns = [
    ["grain", link],
    ["status", status],
  ];
  return [
    heading(`Which ${text.slice(0, 100)}?`),
    matches.length ? table(columns, matches) : h("p", {}, "No member hosts a kind."),
    runsSection(matches),
  ];
}

// A grain's `runs` are null if they could not be read.
function runsSection(grains) {
  const rows = grains.flatMap(({ runs }) => runs?.rows ?? []);
  const failure = grains.some(({ runs }) => !runs) ? h("p", { class: "bad" }, "Cannot read the workflow runs.") : null;
  if (!rows.length) return failure;
  const columns = [
    ["run", (run) => runLink(run.id)],
    ["state", (run) => badge(run.cause || run.state)],
  ];
  return [
    h("h2", {}, "Workflow runs"),
    table(columns, rows),
    grains.map(({ identity, runs }) =>
      runs?.with_more.map((workflow) => cutNotice(["There are more runs of ", runsOfGrainLink(workflow, identity)])),
    ),
    failure,
  ];
}

function grainCard(view, hasActions, title = null) {
  const { record, report } = view;
  const facts = [];
  if (record.member_id) {
    facts.push(`token ${record.token}`);
    if (record.lease_age_s !== null) facts.push(`lease renewed ${duration(record.lease_age_s)} ago`);
  }
  const isLate = record.lease_age_s !== null && report?.may_act_s > 0 && report.may_act_s < record.lease_age_s;
  if (isLate) facts.push(`renewal is late: the lease is valid for another ${duration(report.may_act_s)}`);
  if (report?.age_s) facts.push(`active for ${duration(report.age_s)}`);
  const name = `${view.kind}/${view.identity.slice(0, 100)}`;
  const deactivate = () =>
    runAction(
      "deactivate",
      { member_id: view.member_id, name: nameOf(view.kind, view.identity), token: report.token },
      `Deactivate ${name}? Its running turn is cancelled, and the next call reactivates it.`,
      `Deactivating ${name}. The next call reactivates it.`,
    );
  return h(
    "section",
    { class: "card" },
    title,
    h(
      "p",
      {},
      report?.state === "not here"
        ? h("b", {}, "not active")
        : [h("b", {}, report?.state ?? view.error), view.member_id ? [" on ", memberLabel(view.member_id)] : ""],
    ),
    facts.length ? h("p", { class: "quiet" }, facts.join(" · ")) : null,
    report?.failure ? h("p", { class: "bad" }, report.failure) : null,
    (report?.turns ?? []).map(turnDetails),
    report?.waiting_count
      ? [
          h("p", {}, `Queued messages: ${number(report.waiting_count)}`),
          table(
            [
              ["method", (row) => row.method],
              ["called by", (row) => row.caller || h("span", { class: "quiet" }, "a client")],
              ["times out in", (row) => duration(row.gives_up_in_s), { number: true }],
            ],
            report.waiting,
          ),
          report.waiting.length < report.waiting_count
            ? cutNotice(`Showing the oldest ${report.waiting.length}.`)
            : null,
        ]
      : null,
    hasActions && report?.token && report.takes_commands
      ? h("p", {}, h("button", { "aria-label": `Deactivate ${name}`, onclick: deactivate }, "Deactivate"))
      : null,
  );
}

function turnDetails(turn) {
  return [
    h(
      "p",
      {},
      h("b", {}, turn.method),
      ` has been running for ${duration(turn.runs_for_s)}`,
      turn.callers.length ? `, called by ${turn.callers.join(" → ")}` : "",
    ),
    grainList("It is held by ", turn.held_by),
    grainList("It holds ", turn.holds),
    grainList("It is waiting for ", turn.awaits),
    stackTrace(turn.stack),
  ];
}

function grainList(label, calls) {
  if (!calls.length) return null;
  const links = calls.map((call, index) => [
    index ? ", " : "",
    call.kind ? grain(call.kind, call.identity) : call.identity,
    call.method ? `.${call.method}` : "",
  ]);
  return h("p", {}, label, links);
}

function stackTrace(frames) {
  if (!frames.length) return null;
  const lines = frames.map((frame) =>
    h(
      "span",
      { class: frame.is_library ? "library" : "own" },
      `${frame.file}:${frame.line} in ${frame.function}\n    ${frame.code}\n`,
    ),
  );
  return block("Stack trace", lines);
}

// The grain's declared state. Values are JSON, rendered as text.
function stateSection(state) {
  return [
    h("h2", {}, "State"),
    h("p", { class: "quiet" }, state.source),
    state.states.map((field) => [
      h("h3", {}, field.name),
      field.note ? h("p", { class: "quiet" }, field.note) : null,
      block(`State ${field.name}`, toJson(field.value, 2)),
    ]),
  ];
}
