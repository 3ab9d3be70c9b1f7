// The pages of topics: all topics with the metrics of extensions, and the subscribers of one topic.

import { h } from "./elements.js";
import { fromReports } from "./problems.js";
import { cutNotice, findText, matchesFilter } from "./selection.js";
import { expandableList, table } from "./tables.js";
import { block, counted, decoded, grain, heading, member as memberLabel, number, when } from "./texts.js";

// Descriptions of the topic statistics. Other extensions' statistics show only their names.
const TOPIC_METRICS = {
  published: "messages accepted by topics",
  refused: "messages rejected by overloaded topics",
  delivered: "messages handled by subscribers",
  failed: "failed deliveries",
  redelivered: "redelivered messages",
  dead_lettered: "messages sent to the dead-letter topic",
  gaps: "times a subscriber missed messages",
  removed: "subscribers that stopped without unsubscribing",
  topics: "active topics",
  in_flight: "messages not yet handled by all subscribers",
  lag: "the most messages that one subscriber has not finished",
};

export const extensionsPage = (view) => [heading("Topics"), fromReports(view, () => topicsContent(view))];

const topicLink = (name) => h("a", { class: "name", href: `#/topic/${encodeURIComponent(name)}` }, name);

function deadLetters(rows, command) {
  if (!rows.length) return null;
  const columns = [
    ["topic", (row) => topicLink(row.topic)],
    ["subscriber", (row) => h("span", { class: "name" }, decoded(row.subscriber))],
    ["count", (row) => number(row.count), { number: true }],
    ["latest", (row) => when(row.at * 1e6), { number: true, extra: true }],
  ];
  return [
    h("h2", {}, "Recent dead letters"),
    expandableList("dead letters", rows, (visible) =>
      table(columns, visible, (row) => h("span", { class: "bad" }, row.error)),
    ),
    h(
      "p",
      { class: "quiet" },
      "The counts include redelivered messages, and reset when a member restarts. To list the remaining ones:",
    ),
    block("Command for dead letters", command),
  ];
}

function topicsContent(view) {
  const active = view.figures.Topics?.topics ?? 0;
  const notice = view.partial.includes("topics")
    ? cutNotice(
        `Showing ${number(view.topics.length)} of ${number(active)} active topics, by lag. Filter to find others.`,
        true,
      )
    : null;
  const metrics = Object.entries(view.figures);
  return [
    view.topics.length
      ? expandableList(
          "topics",
          view.topics,
          (visible) =>
            table(
              [
                ["topic", ({ row }) => topicLink(row.name)],
                ["subscribers", ({ row }) => number(row.subscribers), { number: true }],
                ["lag", ({ row }) => number(row.unfinished), { number: true }],
                ["retained", ({ row }) => number(row.kept), { number: true, extra: true }],
                ["member", (entry) => memberLabel(entry.member_id), { extra: true }],
              ],
              visible,
            ),
          notice,
        )
      : h("p", { class: "quiet" }, findText() ? "No active topic matches." : "No topic is active."),
    deadLetters(view.dead_letters, view.dead_letters_command),
    metrics.map(([name, values]) => [
      h("h2", {}, name === "Topics" ? "All topics" : name),
      h(
        "p",
        { class: "quiet" },
        `Summed over all members${name === "Topics" ? ", except for the lag" : ""}. Counters reset when a member restarts.`,
      ),
      table(
        [
          ["metric", ([key]) => h("span", { class: "name" }, key.replaceAll("_", " "))],
          ["value", ([, value]) => number(value, 2), { number: true }],
          ...(name === "Topics" ? [["meaning", ([key]) => h("span", { class: "quiet" }, TOPIC_METRICS[key])]] : []),
        ],
        Object.entries(values),
      ),
    ]),
  ];
}

export function topicPage(view) {
  const subscribers = view.subscribers.filter((row) => matchesFilter(decoded(row.name)));
  const notice =
    subscribers.length < view.subscribers_count
      ? cutNotice(
          `Showing ${number(subscribers.length)} of ${counted(view.subscribers_count, "subscriber")}, by lag. Filter to find others.`,
        )
      : null;
  const retained = Number(view.last.split("-")[1]) - view.first + 1;
  return [
    heading(`Topic ${view.topic}`),
    h(
      "p",
      {},
      `Subscribers: ${number(view.subscribers_count)}. Retained messages: ${view.first ? `${number(retained)}, with ${counted(view.size_bytes, "byte")}` : "none"}. Last position: ${view.last}. `,
      grain("dbgrains.topic", view.topic, "Topic grain"),
    ),
    subscribers.length
      ? expandableList(
          "subscribers",
          subscribers,
          (visible) =>
            table(
              [
                ["subscriber", (row) => decoded(row.name)],
                ["lag", (row) => `${number(row.behind)}${row.has_timed_out ? "+" : ""}`, { number: true }],
                ["consecutive failures", (row) => number(row.attempts), { number: true }],
                ["guarantee", (row) => row.guarantee, { extra: true }],
              ],
              visible,
            ),
          notice,
        )
      : notice,
    subscribers.some((row) => row.has_timed_out)
      ? cutNotice(
          "+ The subscriber has timed out. Its process may still hold messages that the topic no longer counts.",
        )
      : null,
    deadLetters(
      view.dead_letters.filter((row) => matchesFilter(decoded(row.subscriber))),
      view.dead_letters_command,
    ),
    view.first ? [h("p", {}, "To read its messages:"), block("Command", view.command)] : null,
  ];
}
