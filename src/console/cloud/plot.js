// Draws a series over a range of time: numbers as a line within their band, states as a strip.
// A pointer or the arrow keys show values. Dragging, or the key +, zooms.

import { count, h, show, svg } from "./common.js";

const [LEFT, RIGHT, TOP, BOTTOM, HEIGHT] = [52, 8, 8, 22, 150];
const [MINUTE, HOUR, DAY] = [60e3, 3600e3, 86400e3];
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
export function short(value, digits = 7) {
  const size = Math.abs(value);
  if (size >= 1e15 || (size > 0 && size < 1e-4)) return value.toExponential(digits > 5 ? 3 : 0);
  return value.toLocaleString("en", {
    maximumSignificantDigits: digits,
    notation: size >= 10 ** digits ? "compact" : "standard",
  });
}

/** @type {(row: Point | StateChange) => number} */
const timeOf = ([time]) => time;
/** @type {(point: Point) => number} */
const minOf = ([, min]) => min;
/** @type {(point: Point) => number} */
const meanOf = ([, , mean]) => mean;
/** @type {(point: Point) => number} */
const maxOf = ([, , , max]) => max;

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
export const last = (series) =>
  series.text === "null"
    ? "–"
    : withUnit(
        series,
        series.number === null || isBoolean(series)
          ? series.text
          : short(series.number, Math.abs(series.number) >= 1e7 ? 15 : 7),
      );

/**
 * Returns three round values that span the points. They need not include zero.
 * @param {Point[]} points
 */
function axis(points) {
  const min = Math.min(...points.map(minOf));
  const max = Math.max(...points.map(maxOf));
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
 * Splits the points where the device was silent for much longer than usual.
 * @param {Point[]} points
 */
function runs(points) {
  const gaps = points.slice(1).map(([time], at) => time - timeOf(points[at]));
  const longest = Math.max(MINUTE, 5 * [...gaps].sort((a, b) => a - b)[gaps.length >> 1]);
  /** @type {Point[][]} */
  const all = [];
  points.forEach((point, at) => (at && gaps[at - 1] <= longest ? all.at(-1).push(point) : all.push([point])));
  return all;
}

/**
 * Draws a small line without axes.
 * @param {Series} series
 */
export function trend({ points }) {
  if (points.length < 2) return null;
  const means = points.map(meanOf);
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
 * @param {Series} series
 * @param {Scale} x
 * @param {number} width
 */
function numbers(series, x, width) {
  const isOnOff = isBoolean(series);
  const values = isOnOff ? [0, 1] : axis(series.points);
  const y = scale(values[0], values.at(-1), TOP, HEIGHT - TOP - BOTTOM);
  const grid = values.map((value) => [
    svg("line", { class: "grid", x1: LEFT, x2: width - RIGHT, y1: y(value), y2: y(value) }),
    svg(
      "text",
      { x: LEFT - 8, y: y(value) + 4, "text-anchor": "end" },
      isOnOff ? String(value === 1) : short(value, 5),
    ),
  ]);
  /**
   * @param {Point[]} run
   * @param {(point: Point) => number} valueOf
   */
  const path = (run, valueOf) =>
    run
      .map((point, at) =>
        isOnOff && at
          ? `H${x(timeOf(point)).toFixed(1)}V${y(valueOf(point)).toFixed(1)}`
          : `${at ? "L" : ""}${x(timeOf(point)).toFixed(1)},${y(valueOf(point)).toFixed(1)}`,
      )
      .join("");
  const parts = isOnOff ? [series.points] : runs(series.points);
  const lines = parts.filter((run) => run.length > 1);
  const dots = parts
    .filter((run) => run.length === 1 || run === parts.at(-1))
    .map((run) => svg("circle", { cx: x(timeOf(run.at(-1))), cy: y(meanOf(run.at(-1))), r: 2.5 }));
  const band =
    !isOnOff &&
    svg("path", {
      class: "area",
      d: lines.map((run) => `M${path(run, maxOf)}L${path([...run].reverse(), minOf)}Z`).join(""),
    });
  const peaks = svg("path", {
    class: "peaks",
    d: parts
      .filter((run) => run.length === 1 || isOnOff)
      .flat()
      .map(([time, min, , max]) => `M${x(time)},${y(min)}V${y(max)}`)
      .join(""),
  });
  return [
    grid,
    band,
    peaks,
    svg("path", { class: "edge", d: lines.map((run) => `M${path(run, meanOf)}`).join("") }),
    dots,
  ];
}

/**
 * @param {Series} series
 * @param {Scale} x
 * @param {number} to
 */
function states(series, x, to) {
  const names = [...new Set(series.states.map(([, name]) => name))].sort();
  return series.states.map(([at, name], index) => {
    const [until] = series.states[index + 1] ?? [to];
    const [left, right] = [x(at), x(until)];
    const label =
      right - left > 8 * name.length + 8 && svg("text", { class: "ink", x: left + 5, y: HEIGHT / 2 - 2 }, name);
    return [
      svg("rect", {
        class: `strip s${names.indexOf(name) % 4}`,
        x: left,
        width: Math.max(1, right - left),
        y: HEIGHT / 2 - 26,
        height: 38,
      }),
      label,
    ];
  });
}

/**
 * @param {Series} series
 * @param {Point | StateChange} row
 */
function words(series, row) {
  const time = `${days(timeOf(row))}, ${(series.step_ms < MINUTE ? seconds : minutes)(timeOf(row))}`;
  if (row.length === 2) {
    const [, state] = row;
    return `${time}: ${state}`;
  }
  const [, min, mean, max, readings] = row;
  if (isBoolean(series))
    return `${time}: ${min === max ? min === 1 : `true in ${Math.round(100 * mean)}% of the readings`}`;
  if (readings <= 1) return `${time}: ${withUnit(series, short(mean, 15))}`;
  const spread = `${short(min)} to ${short(max)}, ${count(readings, "reading")}`;
  return `${time}: ${withUnit(series, short(mean, 5))} (${spread})`;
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
    ? numbers(series, x, width)
    : rows.length
      ? states(series, x, to)
      : svg("text", { x: width / 2, y: HEIGHT / 2, "text-anchor": "middle" }, "no values in this time");
  const marks = [
    svg("rect", { class: "picked", y: TOP, height: HEIGHT - TOP - BOTTOM, width: 0 }),
    svg("line", { class: "at", y1: TOP, y2: HEIGHT - BOTTOM }),
  ];
  const drawing = svg(
    "svg",
    { class: "chart", viewBox: `0 0 ${width} ${HEIGHT}`, "aria-hidden": "true" },
    body,
    ticks(from, to, x, width),
    marks,
  );
  const label = `${series.name}. Now: ${last(series)}. The arrow keys move through time, and + and - zoom.`;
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
      const index = at === undefined ? Infinity : nearest(rows, at) + step;
      set({ at: timeOf(rows[Math.max(0, Math.min(rows.length - 1, index))]) });
    }
  });
}

/**
 * Returns the index of the point that is closest to `at`, or of the state that holds then.
 * @param {Plot["rows"]} rows
 * @param {number} at
 */
const nearest = (rows, at) =>
  rows.reduce(
    (best, row, index) =>
      (row.length === 2 ? timeOf(row) <= at : Math.abs(timeOf(row) - at) < Math.abs(timeOf(rows[best]) - at))
        ? index
        : best,
    0,
  );

/** @param {HTMLElement} target */
function mark(target) {
  const { series, rows, x, at, start } = shown.get(target);
  const row = at === undefined ? undefined : rows[nearest(rows, at)];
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
