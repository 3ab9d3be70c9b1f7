// Draws the periods of a run on a shared time axis. SVG attributes position them, because the CSP forbids inline styles.

import { svg } from "./elements.js";
import { duration } from "./texts.js";

const LONG_GAP_S = 60;
const BAR_MIN_PERCENT = 0.7;

export const seconds = (timestamp) => Date.parse(timestamp) / 1000;

// Maps each moment of a run to a percentage. A wait of days would squeeze all steps into one pixel, so the long gaps
// between moments are shortened: together they get a quarter of the axis, and are shaded.
export function axisOf(view) {
  const stamps = view.rows.flatMap((row) => row.periods.flatMap((one) => [one.started_at, one.ended_at ?? view.until]));
  const moments = [
    ...new Set([view.omitted ? view.until : view.run.started_at, ...stamps, view.until].map(seconds)),
  ].sort((a, b) => a - b);
  const gaps = moments.slice(1).map((to, index) => ({ from: moments[index], to, length: to - moments[index] }));
  const long = gaps.filter((gap) => gap.length > LONG_GAP_S);
  const short_s = gaps.reduce((sum, gap) => sum + (gap.length > LONG_GAP_S ? 0 : gap.length), 0);
  const shortened_s = Math.min(LONG_GAP_S, (short_s || 1) / 3 / long.length);
  const offsets = new Map([[moments[0], 0]]);
  for (const gap of gaps)
    offsets.set(gap.to, offsets.get(gap.from) + (gap.length > LONG_GAP_S ? shortened_s : gap.length));
  const total = offsets.get(moments.at(-1)) || 1;
  return { long, until: view.until, percent: (moment) => 1 + (97 * offsets.get(moment)) / total };
}

export function track(row, axis) {
  const extent = (from, to, least = 0) => ({
    x: `${axis.percent(from)}%`,
    width: `${Math.max(least, axis.percent(to) - axis.percent(from))}%`,
  });
  const spans = row.periods.map((one) => ({
    ...one,
    from: seconds(one.started_at),
    to: seconds(one.ended_at ?? axis.until),
  }));
  const shading = axis.long.map((gap) => `M${axis.percent(gap.from)} 0V1H${axis.percent(gap.to)}V0Z`).join("");
  return svg(
    "svg",
    { class: "track", "aria-hidden": "true" },
    svg("svg", { viewBox: "0 0 100 1", preserveAspectRatio: "none" }, svg("path", { class: "gap", d: shading })),
    svg("rect", { class: "backoff", y: 11, height: 2, ...extent(spans[0].from, spans.at(-1).from) }),
    spans.map((one) =>
      one.outcome
        ? svg(
            "rect",
            { class: `is-${one.outcome}`, y: 5, height: 14, rx: 3, ...extent(one.from, one.to, BAR_MIN_PERCENT) },
            svg("title", {}, `${one.outcome}, ${duration(one.to - one.from)} ${one.error}`),
          )
        : svg("circle", { class: `is-${row.type}`, cx: `${axis.percent(one.from)}%`, cy: 12, r: 5 }),
    ),
  );
}
