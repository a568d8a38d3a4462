// Shows live events, received as Server-Sent Events. Keeps the newest and redraws at most four times per second.

import { $, count, h, number, rate, show, state } from "./common.js";

/** Maximum number of events on the page. */
const ROWS_MAX = 200;

/** Maximum number of characters shown of an event's data. */
const DATA_MAX = 300;

const DRAW_EVERY_MS = 250;

export function events(view, _, query) {
  const field = (name, label) => h("label", { class: "grow" }, `${label} `, h("input", { name, type: "search", value: query.get(name) ?? "", autocomplete: "off", spellcheck: "false" }));
  show(
    view,
    h(
      "section",
      { "aria-labelledby": "events-title" },
      h("h2", { id: "events-title" }, "Live events ", h("small", {}, `up to ${ROWS_MAX} since this page was opened, newest first; filters must match exactly`)),
      h("form", { class: "tools", id: "filter", role: "search" }, field("node", "Gateway"), field("device", "Device"), field("type", "Type"), field("lane", "Lane"), h("button", {}, "Filter"), h("button", { type: "button", id: "pause", "aria-pressed": "false" }, "Pause")),
      h("p", {}, h("span", { id: "listening", role: "status" }), h("span", { id: "pace" })),
      h("ol", { class: "log", id: "log", "aria-label": "Events" }),
    ),
  );
  let source = null;
  let rows = [];
  let [paused, fresh, total, serial, since] = [false, false, 0, 0, 0];
  const recent = [];

  const keep = (row) => {
    rows.unshift({ ...row, key: (serial += 1) });
    rows.length = Math.min(rows.length, ROWS_MAX);
    fresh = true;
  };
  const say = (kind, word, more = "") => {
    show($("listening"), state(kind, word));
    show($("pace"), more);
  };
  const connect = () => {
    source?.close();
    const wanted = new URLSearchParams([...new FormData($("filter"))].map(([n, v]) => [n, v.trim()]).filter(([, v]) => v));
    globalThis.history.replaceState(null, "", wanted.size ? `#/events?${wanted}` : "#/events");
    [rows, total, fresh] = [[], 0, true];
    recent.length = 0;
    say("busy", "connecting");
    source = new EventSource(`/v1/stream?${wanted}`);
    source.onopen = () => {
      since = performance.now();
      say("ok", "listening");
    };
    // The browser reconnects automatically unless the server rejected the request.
    source.onerror = () => (source.readyState === EventSource.CLOSED ? say("bad", "rejected", ": check that the lane exists") : say("bad", "disconnected", ": reconnecting"));
    source.onmessage = ({ data }) => {
      total += 1;
      recent.push(performance.now());
      if (!paused) keep({ event: parse(data) });
    };
    for (const name of ["lagged", "dropped"]) source.addEventListener(name, ({ data }) => keep({ skipped: parse(data).skipped }));
  };
  const draw = setInterval(() => {
    const now = performance.now();
    while (recent.length && now - recent[0] > 5000) recent.shift();
    if (source?.readyState === EventSource.OPEN) {
      say(paused ? "warn" : "ok", paused ? "paused" : "listening", `: ${rate(recent.length / Math.min(5, Math.max(1, (now - since) / 1000)))}/s, ${count(total, "event")} received${paused ? "; new events are counted but not shown" : ""}`);
    }
    if (!fresh) return;
    fresh = false;
    show($("log"), rows.length ? rows.map(line) : h("li", { class: "gap", "data-key": "none" }, "No events received yet."));
  }, DRAW_EVERY_MS);

  $("filter").addEventListener("submit", (event) => {
    event.preventDefault();
    connect();
  });
  $("pause").addEventListener("click", () => {
    paused = !paused;
    $("pause").setAttribute("aria-pressed", paused);
  });
  connect();
  return {
    stop() {
      clearInterval(draw);
      source.close();
    },
  };
}

/** Keeps the digits of a number that JavaScript would round or print differently, if the browser can. */
function keepDigits(_, value, context) {
  return typeof value === "number" && context?.source && String(value) !== context.source ? JSON.rawJSON(context.source) : value;
}

function parse(text) {
  try {
    return JSON.parse(text, keepDigits);
  } catch {
    return { data: text };
  }
}

function line({ key, event: e, skipped }) {
  if (!e) return h("li", { class: "gap", "data-key": `k${key}` }, skipped === null ? "The cloud restarted. Events that arrived in the meantime are stored but not shown here." : `${number(skipped)} events were skipped because this page could not keep up.`);
  const data = e.data === undefined ? (e.data_base64 === undefined ? "" : `base64 ${e.data_base64}`) : typeof e.data === "string" ? e.data : JSON.stringify(e.data);
  const text = data.length > DATA_MAX ? `${data.slice(0, DATA_MAX)} …` : data;
  const time = typeof e.time === "string" ? e.time.slice(11, 19) : "";
  return h("li", { "data-key": `k${key}` }, h("time", { title: e.time ?? "" }, time), h("b", {}, e.subject ?? e.source ?? ""), h("span", {}, `${e.node ?? "no gateway"} / ${e.lane}`), h("span", {}, e.type ?? ""), h("span", {}, text));
}
