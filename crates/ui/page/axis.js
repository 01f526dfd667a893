// The time axis, the row of leaders, and the SVG shapes that all rows use.

import { DAY, MINUTE, SECOND } from "./constants.js";
import { $, html, present, svg } from "./elements.js";
import { clamp, clock, date, moment, span } from "./formats.js";
import { answers, now, problems } from "./requests.js";
import { timeWindow, view } from "./view.js";

const ruler = /** @type {CanvasRenderingContext2D} */ (document.createElement("canvas").getContext("2d"));
ruler.font = `600 11.5px ${getComputedStyle(document.body).fontFamily}`;
// The UI uses tabular digits, but the canvas does not, so measure each digit as a zero.
export const widthOf = (text) => ruler.measureText(text.replace(/\d/g, "0")).width;
export const rect = (style, left, right, y, height, rx = 0) => svg(`rect.${style}`, { x: left, y, width: Math.max(0, right - left), height, rx });
export const text = (style, x, y, ...content) => svg(`text.${style}`, { x, y }, content);
export const line = (style, x1, y1, x2, y2) => svg(`line.${style}`, { x1, y1, x2, y2 });

/** Maps times to pixels, and chooses the ticks of the axis. */
export function makeScale() {
  const { from, to, range } = timeWindow();
  const label = parseFloat(getComputedStyle($("#scroller")).getPropertyValue("--label"));
  const width = $("#scroller").clientWidth - label;
  const [left, right] = [48, width - 24];
  const x = (time) => Math.round(left + (right - left) * clamp((time - from) / range, 0, 1));
  const step =
    [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 10800, 21600, 43200]
      .map((seconds) => seconds * SECOND)
      .find((ms) => ((right - left) * ms) / range >= 72) ?? Math.ceil(range / DAY / 4) * DAY;
  const ticks = [];
  for (let time = Math.ceil(from / step) * step; time <= to; time += step) ticks.push(time);
  return { from, to, width, left, right, x, step, ticks };
}

/** The periods for which the node has no complete history. */
export function gapsOf({ since_ms, gaps }, { from, to }) {
  return [{ from_ms: 0, to_ms: since_ms, leases_missing: true }, ...gaps].filter((gap) => gap.to_ms > from && gap.from_ms < to);
}

/** The drawing of one row: `shapes` between the grid and the lines for special times. */
export function plot(scale, height, gaps, shapes) {
  const upright = (style, time) => rect(style, scale.x(time), scale.x(time) + 1, 0, height);
  return svg(
    "svg",
    { width: scale.width, height },
    svg(
      "g",
      scale.ticks.map((time) => upright("grid", time)),
      gaps.map((gap) => rect("unknown", scale.x(gap.from_ms), scale.x(gap.to_ms), 0, height)),
    ),
    svg("g", shapes),
    scale.to === now() && upright("now", scale.to),
    view.at && upright("chosen.faint", view.at),
  );
}

export function drawAxis(scale) {
  const flags = present([
    scale.to === now() && { style: "now", x: scale.right, title: problems.list ? "last" : "now" },
    view.at && { style: "chosen", x: scale.x(view.at), title: clock(view.at) },
  ]).map((flag) => ({ ...flag, half: widthOf(flag.title) / 2 + 6 }));
  const tickTitle = (time) => (time % DAY ? clock(time).slice(0, scale.step < MINUTE ? 8 : 5) : date(time));
  const isFree = (time) => scale.x(time) < scale.width - 28 && flags.every(({ x, half }) => Math.abs(scale.x(time) - x) > half + 30);
  return html(
    "div.row",
    html("div.label.dim", `${date(scale.to)} · UTC`),
    svg(
      "svg",
      { width: scale.width, height: 30, "data-action": "pickTime" },
      svg("title", "Click to go to this time"),
      scale.ticks.filter(isFree).map((time) => text("middle", scale.x(time), 16, tickTitle(time))),
      flags.map(({ style, x, half, title }) => [
        rect(style, x - half, x + half, 6, 19, 5),
        rect(style, x, x + 1, 24, 6),
        text("middle.bold.on-mark", x, 15.5, title),
      ]),
    ),
  );
}

export function drawLeaders(scale) {
  const { leaders } = answers.list;
  const [terms, outages] = /** @type {Element[][]} */ ([[], []]);
  leaders.forEach(({ name, from_ms, to_ms }, index) => {
    if (to_ms < scale.from || from_ms > scale.to) return;
    const [left, right] = [scale.x(from_ms), scale.x(to_ms)];
    const before = leaders[index - 1];
    const outage = before?.name === "" && before.to_ms > scale.from ? `after ${span(before.to_ms - before.from_ms)} without a leader` : "";
    const title = name || `no leader for ${span(to_ms - from_ms)}`;
    const fits = (content) => widthOf(content) + 20 < right - left;
    (name ? terms : outages).push(
      svg(
        `g.${name ? "neutral" : "warning"}`,
        svg("title", `${title}: ${moment(from_ms)} to ${moment(to_ms)}`),
        name ? rect("bar", left + 1, right, 10, 20, 4) : rect(right - left > 12 ? "silence" : "expiry", Math.min(left, right - 4), right, 8, 24, 2),
        fits(title) &&
          text(name && "on-bar", left + 9, 20, svg("tspan.bold", title), outage && fits(title + outage) && svg("tspan", { dx: 9 }, outage)),
      ),
    );
  });
  // The gaps between leader spans, which no node has recorded.
  const gaps = [...leaders, { from_ms: answers.list.now_ms }]
    .map(({ from_ms }, index) => ({ from_ms: leaders[index - 1]?.to_ms ?? 0, to_ms: from_ms }))
    .filter((gap) => gap.to_ms > Math.max(gap.from_ms, scale.from) && gap.from_ms < scale.to);
  const width = scale.x(leaders[0]?.from_ms ?? scale.to) - scale.left;
  const gapTitle = width > 80 && text("middle", scale.left + width / 2, 20, "no history");
  return html("div.row", html("b.label", "Leader of the cluster"), plot(scale, 40, gaps, [gapTitle, terms, outages]));
}
