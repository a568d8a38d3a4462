// Draws a series over a range of time: numbers as a step line within their band, counters as bars, states as a strip.
// A pointer or the arrow keys show values. Dragging, or the key +, zooms.

import { count, h, serverNow, show, svg } from "./common.js";

const [LEFT, RIGHT, TOP, BOTTOM, HEIGHT] = [52, 8, 8, 22, 150];
/** The least width of a state or a mark, in pixels, so that one minute shows in a day. */
const VISIBLE = 3;
export const [MINUTE, HOUR, DAY] = [60e3, 3600e3, 86400e3];
// prettier-ignore
const TICKS = [
  1e3, 5e3, 15e3, MINUTE, 5 * MINUTE, 15 * MINUTE, HOUR, 3 * HOUR, 6 * HOUR, 12 * HOUR,
  DAY, 2 * DAY, 7 * DAY, 30 * DAY, 91 * DAY, 365 * DAY,
];

/** @param {Intl.DateTimeFormatOptions} options */
const format = (options) => new Intl.DateTimeFormat("en-GB", options).format;
const [seconds, minutes] = [format({ timeStyle: "medium" }), format({ timeStyle: "short" })];
const [days, months] = [format({ weekday: "short", day: "numeric", month: "short" }), format({ dateStyle: "medium" })];

/**
 * Formats a value with at most `digits` significant digits: 21.5, 101.3K, 1.2e+30
 * @param {number} value
 */
function short(value, digits = 7) {
  const size = Math.abs(value);
  if (size >= 1e15 || (size > 0 && size < 1e-4)) return value.toExponential(digits > 5 ? 3 : 0);
  return value.toLocaleString("en", {
    maximumSignificantDigits: digits,
    notation: size >= 10 ** digits ? "compact" : "standard",
  });
}

/** @type {(row: Point | StateChange) => number} */
const timeOf = ([time]) => time;

/** @param {Series} series */
const isBoolean = (series) => series.text === "true" || series.text === "false";
/**
 * @param {Series} series
 * @param {string} text
 */
const withUnit = (series, text) => (series.unit ? `${text} ${series.unit}` : text);

/**
 * Formats a series' last value.
 * @param {Series} series
 */
export function last(series) {
  if (!series.has_value) return "no value";
  if (series.number === null || isBoolean(series)) return withUnit(series, series.text);
  return withUnit(series, short(series.number, Math.abs(series.number) >= 1e7 ? 15 : 7));
}

/**
 * Returns three round values that span `values`. They need not include zero.
 * @param {number[]} values
 */
function axis(values) {
  const min = Math.min(...values);
  const max = Math.max(...values);
  const half = max / 2 - min / 2 || Math.abs(max) / 50 || 1;
  const step = 10 ** Math.floor(Math.log10(half));
  const margin = min === max ? half : 0;
  let [low, high] = [Math.floor((min - margin) / step) * step, Math.ceil((max + margin) / step) * step];
  // Rounding fails for the largest and the smallest numbers.
  if (!(Number.isFinite(low) && Number.isFinite(high) && low / 2 < high / 2))
    [low, high] = [Math.min(min, -1), Math.max(max, 1)];
  return [low, low / 2 + high / 2, high];
}

/**
 * Halving keeps the difference of two huge values finite.
 * @type {(low: number, high: number, top: number, size: number) => Scale}
 */
const scale = (low, high, top, size) => (value) => top + ((high / 2 - value / 2) / (high / 2 - low / 2 || 1)) * size;

/**
 * Returns each step of a series with its end. A local day can be an hour longer or shorter than `step_ms`.
 * @param {Series} series
 * @param {number} to
 * @returns {Step[]}
 */
const stepsOf = ({ points, step_ms: length }, to) =>
  points.map(([start, min, mean, max, readings], index) => {
    const [next] = points[index + 1] ?? [Infinity];
    const end = next - start < 1.5 * length ? next : Math.min(start + length, to);
    return { start, end, min, mean, max, readings };
  });

/**
 * Groups the steps that follow each other without a gap.
 * @param {Step[]} steps
 */
function runs(steps) {
  /** @type {Step[][]} */
  const all = [];
  for (const step of steps) {
    if (all.at(-1)?.at(-1).end === step.start) all.at(-1).push(step);
    else all.push([step]);
  }
  return all;
}

/**
 * Draws a small line without axes.
 * @param {Series} series
 */
export function trend({ points }) {
  if (points.length < 2) return null;
  const means = points.map(([, , mean]) => mean);
  const y = scale(Math.min(...means), Math.max(...means), 2, 14);
  const from = timeOf(points[0]);
  const to = timeOf(points.at(-1));
  const path = points.map(
    ([time, , mean]) => `${(((time - from) / (to - from)) * 56).toFixed(1)},${y(mean).toFixed(1)}`,
  );
  return svg(
    "svg",
    { class: "chart trend", viewBox: "0 0 56 18", "aria-hidden": "true" },
    svg("path", { class: "edge", d: `M${path.join("L")}` }),
  );
}

/**
 * @param {number} from
 * @param {number} to
 * @param {Scale} x
 * @param {number} width
 */
function ticks(from, to, x, width) {
  const step = TICKS.find((ms) => (to - from) / ms <= (width - LEFT) / 85) ?? (to - from) / 2;
  const zone = new Date(to).getTimezoneOffset() * MINUTE;
  const all = [];
  for (let at = Math.ceil((from - zone) / step) * step + zone; at <= to; at += step) {
    const text = step < MINUTE ? seconds : step >= 30 * DAY ? months : (at - zone) % DAY ? minutes : days;
    if (x(at) < width - 28) all.push(svg("text", { x: x(at), y: HEIGHT - 4, "text-anchor": "middle" }, text(at)));
  }
  return all;
}

/**
 * Draws a series that has numbers, with its axis.
 * @param {Series} series
 * @param {Scale} x
 * @param {number} to
 */
function numbers(series, x, to) {
  const steps = stepsOf(series, to);
  const increases = series.increases.map(([, increase]) => increase);
  const isOnOff = isBoolean(series) && !series.is_counter;
  const extremes = series.is_counter ? [0, ...increases] : steps.flatMap(({ min, max }) => [min, max]);
  const values = isOnOff ? [0, 1] : axis(extremes);
  const y = scale(values[0], values.at(-1), TOP, HEIGHT - TOP - BOTTOM);
  const grid = values.map((value) => [
    svg("line", { class: "grid", x1: LEFT, x2: x(to), y1: y(value), y2: y(value) }),
    svg(
      "text",
      { x: LEFT - 8, y: y(value) + 4, "text-anchor": "end" },
      isOnOff ? String(value === 1) : short(value, 5),
    ),
  ]);
  if (!series.is_counter) return [grid, line(steps, x, y)];
  const bars = steps.map(({ start, end }, at) => `M${x(start)},${y(0)}V${y(increases[at])}H${x(end)}V${y(0)}Z`);
  return [grid, svg("path", { class: "area bars", d: bars.join("") })];
}

/**
 * Draws the means as a step line, dashed where nothing has arrived for more than an hour.
 * @param {Step[]} steps
 * @param {Scale} x
 * @param {Scale} y
 */
function line(steps, x, y) {
  const quiet = runs(steps.filter((step) => !step.readings)).filter((run) => run.at(-1).end - run[0].start > HOUR);
  const quietSteps = new Set(quiet.flat());
  /** @type {(run: Step[], key: "min" | "mean" | "max") => string[]} */
  const corners = (run, key) =>
    run.flatMap((step) => [step.start, step.end].map((at) => `${x(at).toFixed(1)},${y(step[key]).toFixed(1)}`));
  /** @param {Step[]} run */
  const means = (run) => `M${corners(run, "mean").join("L")}`;
  /** @param {Step[]} run */
  const band = (run) => `M${corners(run, "max").join("L")}L${corners(run, "min").reverse().join("L")}Z`;
  const active = runs(steps.filter((step) => !quietSteps.has(step)));
  return [
    svg("path", { class: "area", d: active.map(band).join("") }),
    svg("path", { class: "edge", d: active.map(means).join("") }),
    svg("path", { class: "edge quiet", d: quiet.map(means).join("") }),
    svg("circle", { cx: x(steps.at(-1).end), cy: y(steps.at(-1).mean), r: 2.5 }),
  ];
}

/**
 * @param {Series} series
 * @param {Scale} x
 * @param {number} to
 */
function states(series, x, to) {
  const names = [...new Set(series.states.map(([, name]) => name))].sort().filter((name) => name !== null);
  const strips = series.states.map(([at, name], index) => {
    const [until] = series.states[index + 1] ?? [to];
    return { name, left: x(at), width: x(until) - x(at) };
  });
  // The short ones come last, so that no neighbor covers them.
  const drawn = strips.filter(({ name }) => name !== null).sort((a, b) => b.width - a.width);
  return drawn.map(({ name, left, width }) => [
    svg("rect", {
      class: width < VISIBLE ? "brief" : `strip s${names.indexOf(name) % 4}`,
      x: left,
      width: Math.max(VISIBLE, width),
      y: HEIGHT / 2 - 26,
      height: 38,
    }),
    width > 8 * name.length + 8 && svg("text", { class: "ink", x: left + 5, y: HEIGHT / 2 - 2 }, name),
  ]);
}

/** The lists of a series' steps that are shaded. */
const DOUBTS = /** @type {const} */ (["approximate", "uncertain"]);

/**
 * @param {Series} series
 * @param {Scale} x
 * @param {number} to
 */
const shades = (series, x, to) =>
  DOUBTS.map((doubt) =>
    series[doubt].map((start) => {
      const width = Math.max(VISIBLE, x(Math.min(start + series.step_ms, to)) - x(start));
      return svg("rect", { class: doubt, x: x(start), width, y: TOP, height: HEIGHT - TOP - BOTTOM });
    }),
  );

/**
 * @param {Series} series
 * @param {Point | StateChange} row
 */
function words(series, row) {
  const start = timeOf(row);
  const time = `${days(start)}, ${(series.step_ms < MINUTE ? seconds : minutes)(start)}`;
  const doubts = DOUBTS.filter((doubt) => series[doubt].includes(start));
  return [`${time}: ${row.length === 2 ? (row[1] ?? "no value") : summary(series, row)}`, ...doubts].join(", ");
}

/**
 * @param {Series} series
 * @param {Point} point
 */
function summary(series, [start, min, mean, max, readings]) {
  if (series.is_counter) return `+${withUnit(series, short(new Map(series.increases).get(start)))}`;
  if (isBoolean(series)) return min === max ? String(min === 1) : `true for ${short(100 * mean, 2)}% of the time`;
  if (min === max) return `${withUnit(series, short(max, 15))}${readings ? "" : " (no new reading)"}`;
  return `${withUnit(series, short(mean, 5))} (${short(min)} to ${short(max)}, ${count(readings, "reading")})`;
}

/**
 * What each chart shows, by its container.
 * @type {WeakMap<HTMLElement, Plot>}
 */
const shown = new WeakMap();

/**
 * Draws `series` between `from` and `to`, in milliseconds. Calls `zoom` with another range.
 * @param {HTMLElement} target
 * @param {Series} series
 * @param {number} from
 * @param {number} to
 * @param {Zoom} zoom
 */
export function plot(target, series, from, to, zoom) {
  if (!shown.has(target)) listen(target);
  const width = Math.max(240, target.clientWidth);
  /** @param {number} at */
  const x = (at) => LEFT + (Math.max(0, at - from) / (to - from)) * (width - LEFT - RIGHT);
  /** @param {number} left */
  const time = (left) => from + ((left - LEFT) / (width - LEFT - RIGHT)) * (to - from);
  const rows = series.points.length ? series.points : series.states;
  shown.set(target, { ...shown.get(target), series, rows, x, time, from, to, zoom });
  const body = series.points.length
    ? numbers(series, x, to)
    : rows.length
      ? states(series, x, Math.min(to, Math.max(serverNow, series.at_ms)))
      : svg("text", { x: width / 2, y: HEIGHT / 2, "text-anchor": "middle" }, "no values in this time");
  const marks = [
    svg("rect", { class: "picked", y: TOP, height: HEIGHT - TOP - BOTTOM, width: 0 }),
    svg("line", { class: "at", y1: TOP, y2: HEIGHT - BOTTOM }),
  ];
  const drawing = svg(
    "svg",
    { class: "chart", viewBox: `0 0 ${width} ${HEIGHT}`, "aria-hidden": "true" },
    shades(series, x, to),
    body,
    ticks(from, to, x, width),
    marks,
  );
  const label = `${series.label ?? series.name}. Last: ${last(series)}. The arrow keys move through time, and + and - zoom.`;
  show(
    target,
    h("figure", { tabindex: "0", role: "img", "aria-label": label }, drawing),
    h("p", { class: "caption", "aria-live": "polite" }),
  );
  mark(target);
}

/** @param {HTMLElement} target */
function listen(target) {
  /** @param {Partial<Plot>} change */
  const set = (change) => {
    Object.assign(shown.get(target), change);
    mark(target);
  };
  /** @param {PointerEvent} event */
  const under = (event) => shown.get(target).time(event.clientX - target.getBoundingClientRect().left);
  target.addEventListener("pointerdown", (event) => set({ at: under(event), start: under(event) }));
  target.addEventListener("pointermove", (event) => set({ at: under(event) }));
  target.addEventListener("pointerup", () => {
    const { start, at, x, zoom } = shown.get(target);
    set({ start: undefined });
    if (Math.abs(x(at) - x(start)) > 10) zoom(Math.min(start, at), Math.max(start, at));
  });
  // A finger leaves when it is lifted, and the value must stay readable.
  target.addEventListener("pointerleave", (event) =>
    set(event.pointerType === "mouse" ? { at: undefined, start: undefined } : { start: undefined }),
  );
  target.addEventListener("focusout", () => set({ at: undefined }));
  target.addEventListener("keydown", (event) => {
    const { rows, at, from, to, zoom } = shown.get(target);
    const [step, factor] = [{ ArrowLeft: -1, ArrowRight: 1 }[event.key], { "+": 0.25, "-": 1 }[event.key]];
    if ((!step && !factor) || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    const middle = at ?? (from + to) / 2;
    if (factor) zoom(middle - factor * (to - from), middle + factor * (to - from));
    else if (rows.length) {
      const index = at === undefined ? Infinity : indexAt(rows, at) + step;
      set({ at: timeOf(rows[Math.max(0, Math.min(rows.length - 1, index))]) });
    }
  });
}

/**
 * Returns the index of the step or the state that has begun last at the time `at`.
 * @param {Plot["rows"]} rows
 * @param {number} at
 */
const indexAt = (rows, at) => Math.max(0, rows.filter((row) => timeOf(row) <= at).length - 1);

/** @param {HTMLElement} target */
function mark(target) {
  const { series, rows, x, at, start } = shown.get(target);
  const row = at === undefined ? undefined : rows[indexAt(rows, at)];
  /**
   * @param {string} selector
   * @param {Attributes} attributes
   */
  const assign = (selector, attributes) =>
    Object.entries(attributes).forEach(([name, value]) =>
      target.querySelector(selector).setAttribute(name, String(value)),
    );
  assign(".at", row ? { x1: x(timeOf(row)), x2: x(timeOf(row)), visibility: "visible" } : { visibility: "hidden" });
  assign(
    ".picked",
    start === undefined || at === undefined
      ? { width: 0 }
      : { x: x(Math.min(start, at)), width: Math.abs(x(at) - x(start)) },
  );
  show(target.querySelector(".caption"), row ? words(series, row) : "");
}
