// The pages of topics: all topics with the metrics of extensions, and the subscribers of one topic.

import { h } from "./elements.js";
import { expandableList, table } from "./tables.js";
import { block, grain, heading, member as memberLabel, number } from "./texts.js";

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
  lag: "messages queued for the slowest subscriber of each member",
};

export function extensionsPage(view) {
  const metrics = Object.entries(view.figures);
  return [
    heading("Topics"),
    view.topics.length
      ? expandableList("topics", view.topics, (visible) =>
          table(
            [
              [
                "topic",
                ({ row }) => h("a", { class: "name", href: `#/topic/${encodeURIComponent(row.name)}` }, row.name),
              ],
              ["subscribers", ({ row }) => number(row.subscribers), { number: true }],
              ["in flight", ({ row }) => number(row.unfinished), { number: true }],
              ["retained", ({ row }) => number(row.kept), { number: true, extra: true }],
              ["member", (entry) => memberLabel(entry.member_id), { extra: true }],
            ],
            visible,
          ),
        )
      : h("p", { class: "quiet" }, "No topic is active."),
    metrics.map(([name, values]) => [
      h("h2", {}, name === "Topics" ? "All topics" : name),
      h("p", { class: "quiet" }, "Summed over all members. Counters reset when a member restarts."),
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
  const retained = Number(view.last.split("-")[1]) - view.first + 1;
  return [
    heading(`Topic ${view.topic}`),
    h(
      "p",
      {},
      `Subscribers: ${number(view.subscribers_count)}. Retained messages: ${view.first ? `${number(retained)}, with ${number(view.size_bytes)} bytes` : "none"}. Last position: ${view.last}. `,
      grain("dbgrains.topic", view.topic, "Topic grain"),
    ),
    view.subscribers.length
      ? expandableList("subscribers", view.subscribers, (visible) =>
          table(
            [
              ["subscriber", (row) => row.name],
              ["lag", (row) => number(row.behind), { number: true }],
              ["consecutive failures", (row) => number(row.attempts), { number: true }],
              ["guarantee", (row) => row.guarantee, { extra: true }],
            ],
            visible,
          ),
        )
      : null,
    view.first ? [h("p", {}, "To read its messages:"), block("Command", `${view.command} --from first`)] : null,
  ];
}
