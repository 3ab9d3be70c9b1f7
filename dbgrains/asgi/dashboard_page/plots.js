// Plots of the last minutes' calls, errors and backlog. Each has its own scale, which starts at zero.
//
// A drawing stretches to the width of its card, so its labels are HTML. Its units are seconds and percent.

import { h, svg } from "./elements.js";
import { duration, rate, time } from "./texts.js";

const WINDOW_S = 300; // as in management/client/history.py
const GAP_S = 15; // points that are further apart are not connected
const HEIGHT = 100;

const age = (seconds) => (seconds ? duration(seconds) : "none");

const SERIES = [
  { name: "calls", title: "Calls per second", field: "calls_per_s", format: rate, topOf: roundUp },
  { name: "errors", title: "Errors per second", field: "errors_per_s", format: rate, topOf: roundUp },
  { name: "backlog", title: "Age of the backlog", field: "backlog_age_s", format: age, topOf: roundUpDuration },
];

// The end of an axis: a round number whose half is also round.
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, value)));
  return power * [1, 2, 4, 6, 8, 10].find((factor) => factor * power >= value);
}

function roundUpDuration(seconds) {
  const unit = [86400, 3600, 60].find((size) => seconds > size) ?? 1;
  return unit * roundUp(Math.max(4, seconds / unit));
}

function splitAtGaps(points) {
  const segments = [];
  points.forEach((point, index) => {
    if (index === 0 || point.at - points[index - 1].at > GAP_S) segments.push([]);
    segments.at(-1).push(point);
  });
  return segments;
}

function drawing(points, now, top, format, label) {
  const x = ({ at }) => (WINDOW_S - (now - at)).toFixed(1);
  const y = ({ value }) => (HEIGHT * (1 - value / top)).toFixed(1);
  const line = (segment) => `M${segment.map((point) => `${x(point)},${y(point)}`).join("L")}h0`; // h0: a lone point
  const area = (segment) => `${line(segment)}V${HEIGHT}H${x(segment[0])}Z`;
  const tooltip = (point) =>
    svg(
      "rect",
      { x: x(point) - 1.5, width: 3, height: HEIGHT },
      svg("title", {}, `${time(point.at)}: ${format(point.value)}`),
    );
  const segments = splitAtGaps(points);
  const viewBox = `0 0 ${WINDOW_S} ${HEIGHT}`;
  return svg(
    "svg",
    { viewBox, preserveAspectRatio: "none", role: "img", "aria-label": label },
    svg("path", { class: "grid", d: [0, HEIGHT / 2, HEIGHT].map((level) => `M0,${level}H${WINDOW_S}`).join("") }),
    svg("path", { class: "area", d: segments.map(area).join("") }),
    svg("path", { class: "line", d: segments.map(line).join("") }),
    points.map(tooltip),
  );
}

function axis(name, labels) {
  return h(
    "div",
    { class: name, "aria-hidden": "true" },
    labels.map((label) => h("span", {}, label)),
  );
}

function plot({ name, title, field, format, topOf }, view) {
  const points = view.history.map((one) => ({ at: one.at, value: one[field] })).filter(({ value }) => value !== null);
  const peak = points.reduce((highest, point) => (point.value > highest.value ? point : highest), { value: 0 });
  const top = topOf(peak.value);
  const latest = points.at(-1);
  const summary = peak.value ? `peak of ${format(peak.value)} at ${time(peak.at)}` : latest ? "zero" : "no data";
  return h(
    "figure",
    { class: `plot ${peak.value ? name : "flat"}` },
    h("figcaption", {}, h("span", {}, title), h("b", {}, latest?.at === view.at ? format(latest.value) : "…")),
    axis("y-axis", [format(top), format(top / 2), "0"]),
    drawing(points, view.at, top, format, `${title} in the last ${WINDOW_S / 60} minutes: ${summary}`),
    axis("x-axis", [`${duration(WINDOW_S)} ago`, "now"]),
  );
}

export function plots(view) {
  const hasGaps = splitAtGaps(view.history).length !== 1 || view.at - view.history[0].at < WINDOW_S - GAP_S;
  return h(
    "div",
    { class: "plots" },
    SERIES.map((series) => plot(series, view)),
    h(
      "p",
      { class: "quiet" },
      "The backlog is the due jobs, reminders and runs that have not started.",
      hasGaps ? " The plots are recorded only while this page is open." : "",
    ),
  );
}
