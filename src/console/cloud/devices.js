// Shows each device's last values, and a chart of each numeric field.
//
// `look` fetches the history every few seconds. In between, small requests add the newest values to it.

import { chart } from "./chart.js";
import { $, ago, ask, bytes, duration, h, number, show } from "./common.js";

const EVERY_MS = 500;

/** The time spans of a chart, in seconds. A device gets the shortest one that holds its history. */
const SPANS = [60, 120, 300, 600, 1200, 1800, 3600];

const EXAMPLE = `curl -H 'content-type: application/json' -d '{"temperature":21.5}' http://127.0.0.1:8800/v1/devices/sensor-1/events`;

export function devices(view, _, query) {
  const search = h("input", { type: "search", value: query.get("name") ?? "", autocomplete: "off", spellcheck: "false" });
  const [back, next] = ["Previous", "Next"].map((word) => h("button", { type: "button", hidden: true }, word));
  const tools = h("div", { class: "tools" }, h("h2", {}, "Devices ", h("small", { id: "shown" })), h("label", {}, "Device or gateway ", search), back, next);
  show(view, h("section", {}, tools, h("div", { id: "notes" })), h("div", { id: "devices" }));
  let [last, layout, offset, isStandby, isStopped, hasFailed] = [null, null, 0, false, false, false];
  let [requested, drawn, running] = [0, 0, 0];

  async function load(points) {
    const [serial, name] = [(requested += 1), search.value.trim()];
    running += 1;
    const answer = await ask(`/v1/readings?${new URLSearchParams({ name, offset, points })}`).finally(() => (running -= 1));
    if (isStopped || serial < drawn) return;
    if (offset && !answer.items.length) return turnTo(0);
    const isComplete = points || addHistory(answer, last);
    [last, drawn] = [answer, serial];
    draw(answer, name);
    if (!isComplete) await load(true);
  }

  function draw({ items, total, limits, now_ms: now, devices_left_out: isFull }, name) {
    show($("shown"), total > limits.page ? `${offset + 1}–${offset + items.length} of ${number(total)}` : total ? `${total} in total` : "");
    search.parentNode.hidden = !total && !name && document.activeElement !== search;
    back.hidden = next.hidden = total <= limits.page;
    [back.disabled, next.disabled] = [!offset, offset + limits.page >= total];
    const standby = "Another cloud process stores the events. This one collects values only while this page is open.";
    const full = `Some devices are not shown, because the limit is ${number(limits.devices)}. The page Events shows any device.`;
    show($("notes"), notes(isStandby && standby, isFull && full), !total && (name ? h("p", {}, "No device matches the filter.") : firstSteps()));
    // The charts keep their focus and pointer as long as the layout stays.
    const wanted = JSON.stringify(items.map((d) => [key(d), charted(d).map((f) => f.name)]));
    if (wanted !== layout) show($("devices"), items.map(frame));
    layout = wanted;
    items.forEach((d, at) => fill($("devices").children[at], d, limits, now));
  }

  function turnTo(first) {
    offset = Math.max(0, first);
    dispatchEvent(new Event("again"));
  }

  back.addEventListener("click", () => turnTo(offset - last.limits.page));
  next.addEventListener("click", () => turnTo(offset + last.limits.page));
  search.addEventListener("input", () => {
    history.replaceState(null, "", search.value ? `#/devices?${new URLSearchParams({ name: search.value })}` : "#/devices");
    turnTo(0);
  });
  // After a failure, only `look` tries again, because it reports errors.
  const timer = setInterval(() => {
    if (last && !running && !hasFailed && !document.hidden) load(false).catch(() => (hasFailed = true));
  }, EVERY_MS);
  return {
    async look(status) {
      isStandby = status.lanes.some((lane) => lane.standby && lane.sink === status.lanes[0].sink);
      await load(true);
      hasFailed = false;
    },
    stop() {
      isStopped = true;
      clearInterval(timer);
    },
  };
}

const key = (d) => JSON.stringify([d.device, d.node]);

const charted = (d) => d.fields.filter((f) => f.number !== null || f.points.length);

/** Gives each field its earlier points plus its newest value. Returns false if a field has no known history. */
function addHistory(answer, before) {
  let isComplete = true;
  for (const d of answer.items) {
    const fields = before.items.find((old) => key(old) === key(d))?.fields;
    for (const f of d.fields) {
      const points = fields?.find((old) => old.name === f.name)?.points;
      isComplete &&= points !== undefined;
      f.points = points ?? [];
      if (f.number !== null && f.at_ms > (f.points.at(-1)?.[0] ?? 0)) f.points.push([f.at_ms, f.number]);
    }
  }
  return isComplete;
}

const notes = (...all) => h("ul", { class: "troubles" }, all.filter(Boolean).map((text) => h("li", { class: "warn" }, text)));

const firstSteps = () => [
  h("p", {}, "No device has sent anything since this process started. Try this on the gateway's machine, and a chart appears here:"),
  h("pre", {}, h("code", {}, EXAMPLE)),
];

const frame = (d) =>
  h("section", { class: "device", "data-key": key(d) }, h("div"), h("div", { class: "charts" }, charted(d).map(() => h("div", {}, h("h3"), h("div")))), h("div"));

function fill(section, d, limits, now) {
  const [head, charts, values] = section.children;
  const offset = d.clock_offset_ms;
  show(
    head,
    h("h2", {}, d.device || "(no name)", " ", h("small", {}, d.node && `on ${d.node}, `, "last event ", ago(d.seen_ms, now))),
    notes(
      offset && `The last event's time is ${duration(Math.abs(offset) / 1000)} ${offset > 0 ? "ahead" : "behind"}, so it is drawn at its arrival. Check the clocks of device and gateway.`,
      d.fields_left_out && `Some fields are not shown. The limit is ${limits.fields} fields, with names of up to ${limits.name_bytes} bytes.`,
      d.events_too_large && `Events with more than ${bytes(limits.data_bytes)} of data are not shown.`,
    ),
  );
  const age = Math.max(0, ...d.fields.map((f) => (now - (f.points[0]?.[0] ?? now)) / 1000));
  const span = SPANS.find((seconds) => seconds >= age) ?? SPANS.at(-1);
  charted(d).forEach((f, at) => {
    const [title, target] = charts.children[at].children;
    const rows = f.points.map(([ms, value]) => [Math.max(0, now - ms) / 1000, value]).filter(([seconds]) => seconds <= span);
    show(title, h("span", {}, f.name), h("b", {}, f.number === null ? "–" : short(f.number, 7)));
    const none = "no value in the last hour";
    chart(target, { label: f.name, span, rows, series: ["edge"], axis: axis(rows), height: 130, dot: true, legend: () => "", words: (row) => `${row[1]}`, none });
  });
  const row = (f) => h("tr", {}, h("th", { scope: "row" }, f.name), h("td", {}, f.text), h("td", {}, ago(f.at_ms, now)));
  const columns = ["Field", "Last value", "Updated"].map((name) => h("th", { scope: "col" }, name));
  show(
    values,
    d.fields.length
      ? h("table", { class: "values" }, h("caption", {}, "Last values"), h("thead", {}, h("tr", {}, columns)), h("tbody", {}, d.fields.map(row)))
      : h("p", { class: "soft" }, "No values to show. This page reads JSON and text."),
    d.sampled && h("p", { class: "soft" }, "Events arrived faster than this page reads them, so the charts show a sample. Storage is not affected."),
  );
}

/** Formats a value with at most `digits` significant digits: 21.5, 101.3K, 1.2e+30 */
function short(value, digits) {
  const size = Math.abs(value);
  if (size >= 1e15 || (size > 0 && size < 1e-4)) return value.toExponential(digits > 5 ? 3 : 0);
  return value.toLocaleString("en", { maximumSignificantDigits: digits, notation: size >= 10 ** digits ? "compact" : "standard" });
}

/** Returns an axis with round numbers that fits the values. It need not include zero. */
function axis(rows) {
  const values = rows.length ? rows.map((row) => row[1]) : [0];
  const [min, max] = [Math.min(...values), Math.max(...values)];
  const half = max / 2 - min / 2 || Math.abs(max) / 50 || 1;
  const step = 10 ** Math.floor(Math.log10(half));
  const margin = min === max ? half : 0;
  let [low, high] = [Math.floor((min - margin) / step) * step, Math.ceil((max + margin) / step) * step];
  // Rounding fails for the largest and the smallest numbers.
  if (!(Number.isFinite(low) && Number.isFinite(high) && low / 2 < high / 2)) [low, high] = [Math.min(min, -1), Math.max(max, 1)];
  return [low, low / 2 + high / 2, high].map((value) => [value, rows.length ? short(value, 5) : ""]);
}
