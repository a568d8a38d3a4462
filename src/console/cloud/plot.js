// Draws series into a chart: numbers as a step line within their band, counters as bars, states as a strip.

import { BOTTOM, HEIGHT, TOP, chart, leftMargin, line, runs, scale, short, stepTime, valueAxis } from "./chart.js";
import { count, duration, h, lastOf, serverNow, svg } from "./common.js";

/** The height of a chart with several series, and with states. */
const [SHARED_HEIGHT, STATES_HEIGHT] = [340, 80];
/** The height of a chart above others, with numbers and with a boolean. */
const [STACKED_HEIGHT, SWITCH_HEIGHT] = [150, 64];
/** People get this many significant digits of a number, and at least one decimal, as in a notification. */
const DIGITS_SHOWN = 4;
/** A limit is left outside the chart if it would flatten the values to less than this part of the height. */
const VALUES_SHARE_MIN = 0.05;
/** The least width of a state or a mark, in pixels, so that one minute shows in a day. */
const VISIBLE = 3;
const SEVERITIES = ["critical", "warning", "info"];

/** @type {(row: Point | StateChange) => number} */
const timeOf = ([time]) => time;

/** @param {Series} series */
export const isBoolean = (series) => series.text === "true" || series.text === "false";
/**
 * @param {Series} series
 * @param {string} text
 */
const withUnit = (series, text) => (series.unit ? `${text} ${series.unit}` : text);

/**
 * Formats a number for people. It gets the further digits that keep it on its side of each limit.
 * @param {number} value
 * @param {Series} series
 * @param {Api["OpenAlert"][]} alerts Only these have the limits of a gateway's local rules.
 */
function rounded(value, series, alerts = []) {
  const crossed = alerts.flatMap(({ series: name, facts }) => {
    const seen = name === series.name && "episode" in facts && facts.episode.observation;
    return seen && "value" in seen ? [seen.above, seen.below] : [];
  });
  const limits = [...crossed, ...limitsOf([series]).map((limit) => limit.value)];
  /** @param {number} shown */
  const keepsSides = (shown) =>
    limits.every((limit) => limit === undefined || Math.sign(shown - limit) === Math.sign(value - limit));
  let digits = Math.max(DIGITS_SHOWN, Math.floor(Math.log10(Math.abs(value))) + 2);
  while (digits < 17 && !keepsSides(Number(value.toPrecision(digits)))) digits += 1;
  // `short` gives a tiny number only four digits.
  if (digits > DIGITS_SHOWN && Math.abs(value) < 1e-4) return value.toExponential(digits - 1);
  return short(value, Math.min(digits, 17));
}

/**
 * Formats a series' last value without its unit.
 * @param {Series} series
 * @param {Api["OpenAlert"][]} [alerts]
 */
export const lastNumber = (series, alerts) =>
  series.number === null || isBoolean(series) ? series.text : rounded(series.number, series, alerts);

/**
 * Formats a series' last value.
 * @param {Series} series
 * @param {Api["OpenAlert"][]} [alerts]
 */
export const last = (series, alerts) => (series.has_value ? withUnit(series, lastNumber(series, alerts)) : "no value");

/**
 * Returns whether a series has numbers that need an axis.
 * @param {Series} series
 */
export const isQuantity = (series) => !series.states.length && (series.is_counter || !isBoolean(series));

/**
 * Formats the lowest and the highest reading in the chart's time. Returns null if no number arrived or held.
 * @param {Series} series
 */
export function extremes(series) {
  const measured = series.points.filter(([, , , , readings]) => readings > 0);
  const points = measured.length ? measured : series.points;
  if (!points.length) return null;
  const low = Math.min(...points.map(([, min]) => min));
  const high = Math.max(...points.map(([, , , max]) => max));
  const remark = measured.length ? "" : " (no new reading)";
  return [low, high].map(
    (value) => (isBoolean(series) ? String(value === 1) : withUnit(series, rounded(value, series))) + remark,
  );
}

/** @param {Series} series */
export const totalIncrease = (series) =>
  (series.approximate.length ? "about " : "") +
  `+${withUnit(
    series,
    rounded(
      series.increases.reduce((sum, [, increase]) => sum + increase, 0),
      series,
    ),
  )}`;

/**
 * Returns each limit of the series once.
 * @param {Series[]} all
 */
function limitsOf(all) {
  const limits = all
    .flatMap((series) => series.limits)
    .flatMap(({ above, below, ...limit }) => [
      { ...limit, side: "above", value: above },
      { ...limit, side: "below", value: below },
    ])
    .flatMap(({ value, ...limit }) => (value === null ? [] : [{ ...limit, value }]));
  return [...new Map(limits.map((limit) => [`${limit.rule} ${limit.side}`, limit])).values()];
}

/**
 * Returns the values of the axis for series that have numbers, with their texts.
 * @param {Series[]} all
 * @param {number} height
 * @returns {[number, string][]}
 */
function gridOf(all, height) {
  const [{ is_counter: isCounter }] = all;
  if (!isCounter && isBoolean(all[0])) return [0, 1].map((value) => [value, String(value === 1)]);
  const numbers = isCounter
    ? [0, ...all.flatMap(({ increases }) => increases.map(([, increase]) => increase))]
    : all.flatMap(({ points }) => points.flatMap(([, min, mean, max]) => [min, mean, max]));
  const [min, max] = [Math.min(...numbers), Math.max(...numbers)];
  /** @param {number} limit */
  const isNear = (limit) =>
    min === max || max - min >= VALUES_SHARE_MIN * (Math.max(max, limit) - Math.min(min, limit));
  const limits = isCounter ? [] : limitsOf(all).map(({ value }) => value);
  const spanned = [min, max, ...limits.filter(isNear)];
  return valueAxis(Math.min(...spanned), Math.max(...spanned), height);
}

/**
 * Returns the points to draw. The values of a counter are its increases, which it also has in gaps between its readings.
 * @param {Series} series
 * @returns {Point[]}
 */
function pointsOf({ points, increases, is_counter: isCounter }) {
  if (!isCounter) return points;
  const counts = new Map(points.map(([start, , , , readings]) => [start, readings]));
  return increases.map(([start, increase]) => [start, increase, increase, increase, counts.get(start) ?? 0]);
}

/**
 * Returns each step of a series with its end. A local day can be an hour longer or shorter than `step_ms`.
 * @param {Series} series
 * @param {number} to
 * @returns {Step[]}
 */
const stepsOf = (series, to) =>
  pointsOf(series).map(([start, min, mean, max, readings], index, points) => {
    const [next] = points[index + 1] ?? [Infinity];
    const end = next - start < 1.5 * series.step_ms ? next : Math.min(start + series.step_ms, to);
    return { start, end, min, mean, max, readings };
  });

/**
 * Draws a small line without axes.
 * @param {Series} series
 */
export function trend({ points }) {
  if (points.length < 2) return null;
  const means = points.map(([, , mean]) => mean);
  const [low, high] = [Math.min(...means), Math.max(...means)];
  const hasOnlyBits = points.every(([, min, , max]) => [min, max].every((value) => value === 0 || value === 1));
  const isOnOff = hasOnlyBits && low >= 0 && high <= 1;
  /** @type {Scale} */
  const y = isOnOff ? scale(0, 1, 2, 14) : low === high ? () => 9 : scale(low, high, 2, 14);
  const from = timeOf(points[0]);
  const to = timeOf(lastOf(points));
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
 * Draws the course of a series without axes, in any size. Of states, it draws those that are not the usual one.
 * @param {Series} series
 * @param {ShownRange} range
 */
export function outline(series, { from_ms: from, to_ms: to }) {
  /** @type {Scale} */
  const x = (at) => Math.round((1000 * Math.max(0, at - from)) / (to - from));
  const steps = stepsOf(series, to);
  const means = steps.map(({ mean }) => mean);
  const [low, high] = isBoolean(series) ? [0, 1] : [Math.min(...means), Math.max(...means)];
  const y = low === high ? () => 60 : scale(series.is_counter ? 0 : low, high, 6, 80);
  /** @param {Step} step */
  const corners = ({ start, end, mean }) => `${x(start)},${y(mean).toFixed(1)}L${x(end)},${y(mean).toFixed(1)}`;
  const edges = runs(steps).map((run) => ({ run, d: `M${run.map(corners).join("L")}` }));
  const strips = steps.length ? [] : stripsOf(series, x, to);
  const usual = strips.toSorted((a, b) => b.width - a.width)[0]?.name;
  const marks = strips.map(({ name, left, width }) => `M${left},${name === usual ? 86 : 6}h${width}`);
  return svg(
    "svg",
    { class: "outline", viewBox: "0 0 1000 100", preserveAspectRatio: "none", "aria-hidden": "true" },
    svg("path", { class: "area", d: edges.map(({ run, d }) => `${d}V100H${x(run[0].start)}Z`).join("") }),
    svg("path", { class: "edge", d: edges.map(({ d }) => d).join("") + marks.join("").replace(/(?!^)M/g, "L") }),
  );
}

/**
 * Draws the series that have numbers, with their limits.
 * @param {Line[]} lines
 * @param {Frame} frame
 */
function numbers(lines, { to, x, y, height, across }) {
  const drawn = lines.map(({ series, color }) => {
    const steps = stepsOf(series, to);
    if (!steps.length) return null;
    const isBars = lines.length === 1 && (series.is_counter || height === SWITCH_HEIGHT);
    const bar = (/** @type {Step} */ { start, end, mean }) => `M${x(start)},${y(0)}V${y(mean)}H${x(end)}V${y(0)}Z`;
    const shapes = isBars ? svg("path", { class: "area bars", d: steps.map(bar).join("") }) : line(steps, x, y);
    return svg("g", { class: color && isQuantity(series) && "one", color }, shapes);
  });
  const limits = limitsOf(lines.map(({ series }) => series).filter((series) => !series.is_counter))
    .filter(({ value }) => y(value) >= TOP - 1 && y(value) <= height - BOTTOM + 1)
    .map(({ value, severity }) => svg("line", { class: `limit ${severity}`, ...across(value) }));
  return [drawn, limits];
}

/**
 * Returns the time at which an episode stops being drawn. One whose end is unknown is only a mark at its start.
 * @param {Api["EpisodeMark"]} episode
 */
const endOf = (episode) =>
  episode.until_ms ?? (episode.is_firing ? Math.max(serverNow, episode.since_ms) : episode.since_ms);

/**
 * Shades the episodes. Among several series, a bar at the top has the color of the one that it belongs to.
 * @param {Line[]} lines
 * @param {Frame} frame
 */
function episodes(lines, { x, to, height }) {
  /** @param {Api["EpisodeMark"]} episode */
  const place = (episode) => {
    const right = x(Math.min(to, endOf(episode)));
    const width = Math.max(VISIBLE, right - x(episode.since_ms));
    return { x: right - width, width };
  };
  const all = lines.flatMap(({ series }) => series.episodes);
  // One group is translucent as a whole, so that episodes which overlap hide no line.
  const shaded = SEVERITIES.toReversed()
    .flatMap((severity) => all.filter((episode) => episode.severity === severity))
    .map((episode) =>
      svg("rect", { class: episode.severity, ...place(episode), y: TOP, height: height - TOP - BOTTOM }),
    );
  const owners = lines.length > 1 ? lines.filter(({ series }) => series.episodes.length) : [];
  const bars = owners.map(({ series, color }, row) => {
    const thickness = Math.min(4, 40 / owners.length);
    const level = { y: TOP + (thickness + 1) * row, height: thickness };
    const marks = series.episodes.map((episode) => svg("rect", { class: "owner", ...place(episode), ...level }));
    return svg("g", { class: "one", color }, marks);
  });
  return [svg("g", { class: "episodes" }, shaded), bars];
}

/**
 * Names the limits and the episodes of a chart.
 * @param {Series[]} all
 */
export function marksKey(all) {
  const limits = limitsOf(all).map(({ rule, severity, side, value, condition }) => [
    `limit ${severity}`,
    `${rule}: ${side} ${withUnit(all[0], short(value))}${condition ? ` while ${condition}` : ""}`,
  ]);
  const marked = all.flatMap((series) => series.episodes);
  const shaded = SEVERITIES.flatMap((severity) => {
    const total = marked.filter((episode) => episode.severity === severity).length;
    return total ? [[`episode ${severity}`, count(total, `${severity} episode`)]] : [];
  });
  const windows = new Set(all.flatMap((series) => series.summarized).map(([, , length]) => duration(length / 1000)));
  const summaries = windows.size ? [["summarized", `drawn from summaries of ${[...windows].join(" and ")}`]] : [];
  const entries = [...limits, ...shaded, ...summaries].map(([kind, text]) =>
    h("li", {}, h("i", { class: kind }), text),
  );
  return entries.length > 0 && h("ul", { class: "key" }, entries);
}

/**
 * @param {Series} series
 * @param {Scale} x
 * @param {number} to
 */
const stripsOf = ({ states }, x, to) =>
  states.flatMap(([at, name], index) => {
    const [until] = states[index + 1] ?? [to];
    return name === null ? [] : [{ name, left: x(at), width: x(until) - x(at) }];
  });

/**
 * @param {Series} series
 * @param {Scale} x
 * @param {number} to
 */
function states(series, x, to) {
  const names = [...new Set(series.states.map(([, name]) => name))].sort().filter((name) => name !== null);
  // The short ones come last, so that no neighbor covers them.
  const drawn = stripsOf(series, x, to).sort((a, b) => b.width - a.width);
  return drawn.map(({ name, left, width }) => [
    svg("rect", {
      class: width < VISIBLE ? "brief" : `strip s${names.indexOf(name) % 4}`,
      x: left,
      width: Math.max(VISIBLE, width),
      y: TOP + 6,
      height: STATES_HEIGHT - TOP - BOTTOM - 12,
    }),
    width > 8 * name.length + 8 && svg("text", { class: "ink", x: left + 5, y: STATES_HEIGHT / 2 - 3 }, name),
  ]);
}

/** The lists of a series' steps that are shaded. */
const DOUBTS = /** @type {const} */ (["approximate", "uncertain"]);

/**
 * @param {Series} series
 * @param {Frame} frame
 */
const shades = (series, { x, to, height }) =>
  DOUBTS.map((doubt) =>
    series[doubt].map((start) => {
      const width = Math.max(VISIBLE, x(Math.min(start + series.step_ms, to)) - x(start));
      return svg("rect", { class: doubt, x: x(start), width, y: TOP, height: height - TOP - BOTTOM });
    }),
  );

/**
 * Underlines the times that are drawn from summaries.
 * @param {Series} series
 * @param {Frame} frame
 */
const summaryBars = ({ summarized }, { x, to, height }) =>
  summarized.map(([start, end]) => {
    const width = Math.max(VISIBLE, x(Math.min(end, to)) - x(start));
    return svg("rect", { class: "summarized", x: x(start), width, y: height - BOTTOM + 2, height: 4 });
  });

/**
 * @param {Series} series
 * @param {Point | StateChange} row
 */
function words(series, row) {
  const start = timeOf(row);
  const time = stepTime(start, series.step_ms);
  const doubts = DOUBTS.filter((doubt) => series[doubt].includes(start));
  const end = row.length === 2 ? start + 1 : start + series.step_ms;
  const during = series.episodes.filter((episode) => episode.since_ms < end && endOf(episode) >= start);
  const rules = new Set(during.map(({ rule }) => `episode of ${rule}`));
  const value = row.length === 2 ? (row[1] ?? "no value") : summary(series, row);
  const sources = series.summarized.some(([from, to]) => from < end && start < to) ? ["from summaries"] : [];
  return [`${time}: ${value}`, ...sources, ...doubts, ...rules].join(", ");
}

/**
 * @param {Series} series
 * @param {Point} point
 */
function summary(series, [start, min, mean, max, readings]) {
  if (series.is_counter) return `+${withUnit(series, rounded(mean, series))}`;
  const isConstant = min === mean && mean === max;
  if (isBoolean(series)) return isConstant ? String(min === 1) : `true for ${short(100 * mean, 2)}% of the time`;
  if (isConstant) return `${withUnit(series, rounded(max, series))}${readings ? "" : " (no new reading)"}`;
  const [lowest, usual, highest] = [min, mean, max].map((value) => rounded(value, series));
  const measured = `${min === max ? lowest : `${lowest} to ${highest}`}, ${count(readings, "reading")}`;
  const remark = series.carried.includes(start) ? "; the mean includes an older value" : "";
  return `${withUnit(series, usual)} (${measured}${remark})`;
}

/** @param {Series} series */
const rowsOf = (series) => (pointsOf(series).length ? pointsOf(series) : series.states);

/**
 * Draws one series, or several quantities on one axis. Calls `zoom` with another range.
 * @param {HTMLElement} target
 * @param {Line[]} lines
 * @param {ShownRange} range
 * @param {Zoom} zoom
 */
export const plot = (target, lines, range, zoom) =>
  chart(target, { ...chartOf(lines, range, lines.length > 1 ? SHARED_HEIGHT : HEIGHT), zoom });

/**
 * Draws charts that stand above each other, so that the same time is at the same place in each.
 * @param {{ target: HTMLElement, lines: Line[] }[]} rows
 * @param {ShownRange} range
 * @param {Zoom} zoom
 */
export function plotStacked(rows, range, zoom) {
  const charts = rows.map(({ lines }) => {
    if (isQuantity(lines[0].series)) return chartOf(lines, range, STACKED_HEIGHT);
    const options = chartOf(lines, range, SWITCH_HEIGHT);
    return { ...options, grid: options.grid.map(onOrOff) };
  });
  const left = leftMargin(charts.flatMap(({ grid }) => grid));
  rows.forEach(({ target }, at) => chart(target, { ...charts[at], left, zoom }));
}

/** @type {(level: [number, string]) => [number, string]} */
const onOrOff = ([value, text]) => [value, { true: "on", false: "off" }[text] ?? text];

/**
 * @param {Line[]} lines
 * @param {ShownRange} range
 * @param {number} numbersHeight
 * @returns {ChartOptions}
 */
function chartOf(lines, { from_ms: from, to_ms: to }, numbersHeight) {
  const all = lines.map(({ series }) => series);
  const [first] = all;
  const isShared = lines.length > 1;
  const hasNumbers = all.some((series) => pointsOf(series).length);
  const height = hasNumbers ? numbersHeight : STATES_HEIGHT;
  /** @type {(line: Line) => Track} */
  const track = ({ series, name, color }) => {
    const rows = rowsOf(series);
    return {
      color,
      steps: stepsOf(series, to),
      times: rows.map(timeOf),
      words: (index) => [isShared && `${name}, `, words(series, rows[index])],
    };
  };
  return {
    label: isShared
      ? `${first.label ?? first.name} of ${lines.length} devices. Up and down choose one.`
      : `${lines[0].name}. Last: ${last(first)}.`,
    from,
    to,
    height,
    grid: hasNumbers ? gridOf(all, height) : [],
    tracks: lines.map(track),
    behind: (frame) => [
      all.map((series) => [shades(series, frame), summaryBars(series, frame)]),
      episodes(lines, frame),
    ],
    draw: (frame) =>
      hasNumbers ? numbers(lines, frame) : states(first, frame.x, Math.min(to, Math.max(serverNow, first.at_ms))),
  };
}
