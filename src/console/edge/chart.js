// A time series chart that works with a pointer, a keyboard or a screen reader.

import { duration, h, number, show, svg } from "./common.js";

const [LEFT, RIGHT, TOP, BOTTOM] = [58, 6, 8, 22];

/**
 * Rounds up to 1, 2, 5, 10, 20 and so on.
 * @param {number} value
 */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value);
}

/**
 * @param {number[][]} rows
 * @returns {[value: number, label: string][]}
 */
function countAxis(rows) {
  const max = ceiling(Math.max(1, ...rows.flatMap((row) => row.slice(1))));
  return [0, max / 2, max].map((value) => [value, value === 0.5 ? "" : number(value)]);
}

/**
 * The state of each chart, keyed by its container element.
 * @type {WeakMap<HTMLElement, ChartState>}
 */
const shown = new WeakMap();

/**
 * Draws `rows` ([seconds ago, value, value …], oldest first) of the last `span` seconds into `target`.
 * `isYoung`: the gateway started within the span. `series`: the style of each value (area, edge, out).
 * `down`: the intervals without a link. `words`: formats a row as text.
 * @param {HTMLElement} target
 * @param {ChartOptions} options
 */
export function chart(target, { label, span, isYoung, rows, series, down = [], legend, words, none }) {
  const [axis, height] = [countAxis(rows), 190];
  if (!shown.has(target)) listen(target);
  const width = Math.max(280, target.clientWidth);
  /** @param {number} ago */
  const x = (ago) => LEFT + (1 - ago / span) * (width - LEFT - RIGHT);
  const [max] = axis.at(-1);
  /** @param {number} value */
  const y = (value) => TOP + (1 - value / max) * (height - TOP - BOTTOM);
  const before = shown.get(target) ?? {};
  shown.set(target, { ...before, x, rows, words, rest: legend });

  const grid = axis.map(([value, text]) => [
    svg("line", { class: "grid", x1: LEFT, x2: width - RIGHT, y1: y(value), y2: y(value) }),
    svg("text", { x: LEFT - 8, y: y(value) + 4, "text-anchor": "end" }, text),
  ]);
  const times = (width < 480 ? [1, 1 / 3, 0] : [1, 2 / 3, 1 / 3, 0]).map((part) => {
    const anchor = part === 1 ? "start" : part ? "middle" : "end";
    const text = part ? `${part === 1 && isYoung ? "start, " : ""}${duration(part * span)} ago` : "now";
    return svg("text", { x: x(part * span), y: height - 4, "text-anchor": anchor }, text);
  });
  const bands = down.map(([from, to]) =>
    svg("rect", {
      class: "down",
      x: x(from),
      width: Math.max(1, x(to) - x(from)),
      y: TOP,
      height: height - TOP - BOTTOM,
    }),
  );
  const lines = series.map((kind, at) => {
    const points = rows.map(([ago, ...values]) => `${x(ago).toFixed(1)},${y(values[at]).toFixed(1)}`);
    if (points.length < 2) return null;
    const [oldest] = rows[0];
    const [newest] = rows.at(-1);
    const area = `M${x(oldest)},${y(0)}L${points.join("L")}L${x(newest)},${y(0)}Z`;
    return [
      kind === "area" && svg("path", { class: "area", d: area }),
      svg("path", { class: kind === "area" ? "edge" : kind, d: `M${points.join("L")}` }),
    ];
  });
  const empty = rows.length < 2 && svg("text", { x: width / 2, y: height / 2, "text-anchor": "middle" }, none);
  const drawing = svg(
    "svg",
    { class: "chart", viewBox: `0 0 ${width} ${height}`, "aria-hidden": "true" },
    bands,
    grid,
    times,
    lines,
    empty,
    svg("line", { class: "at", y1: TOP, y2: height - BOTTOM, visibility: "hidden" }),
  );
  const last = rows.length ? words(rows.at(-1)) : none;
  show(
    target,
    h(
      "figure",
      {
        tabindex: "0",
        role: "img",
        "aria-label": `${label}. Now: ${last}. Use the left and right arrow keys to move through time.`,
      },
      drawing,
      h("figcaption", { "aria-live": "polite" }, legend()),
    ),
  );
  point(target);
}

/** @param {HTMLElement} target */
function listen(target) {
  /** @param {number | undefined} row */
  const at = (row) => {
    shown.get(target).at = row;
    point(target);
  };
  target.addEventListener("pointermove", (event) => {
    const { rows, x } = shown.get(target);
    const left = event.clientX - target.getBoundingClientRect().left;
    /** @param {number[]} row */
    const far = ([ago]) => Math.abs(x(ago) - left);
    at(
      rows.length
        ? rows.reduce((best, row, index) => (far(row) < far(rows[best]) ? index : best), 0) - rows.length
        : undefined,
    );
  });
  target.addEventListener("pointerleave", () => at(undefined));
  target.addEventListener("focusout", () => at(undefined));
  target.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    const { rows, at: now = 0 } = shown.get(target);
    if (!step || !rows.length) return;
    event.preventDefault();
    at(Math.min(-1, Math.max(-rows.length, now + step)));
  });
}

/**
 * Highlights the selected row. Its index is negative: it counts back from the newest row.
 * @param {HTMLElement} target
 */
function point(target) {
  const { rows, x, words, at, rest } = shown.get(target);
  const [line, caption] = [target.querySelector(".at"), target.querySelector("figcaption")];
  const row = at === undefined ? undefined : rows.at(at);
  if (!row) {
    line.setAttribute("visibility", "hidden");
    return show(caption, rest());
  }
  const [ago] = row;
  const left = x(ago);
  line.setAttribute("x1", String(left));
  line.setAttribute("x2", String(left));
  line.setAttribute("visibility", "visible");
  show(caption, `${ago < 5 ? "Now" : `${duration(ago)} ago`}: ${words(row)}`);
}
