// Shows live events, received as Server-Sent Events. Keeps the newest and redraws at most four times per second.

import { $, count, h, moment, number, rate, show, state } from "./common.js";
import { nameOf } from "./actions.js";
import { dataText, shorten } from "./stored.js";

/** Maximum number of events on the page. */
const ROWS_MAX = 200;

const DRAW_EVERY_MS = 250;

const RECONNECT_AFTER_MS = 2000;

/**
 * Reads Server-Sent Events until `signal` aborts, and resumes after a lost connection. EventSource does not say why
 * it was rejected.
 * @param {string} url
 * @param {AbortSignal} signal
 * @param {StreamListener} on
 */
async function listen(url, signal, on) {
  let id = "";
  while (!signal.aborted) {
    try {
      /** @type {Values} */
      const headers = id ? { "last-event-id": id } : {};
      const answer = await fetch(url, { headers, signal, cache: "no-store" });
      if (!answer.ok) {
        on.rejected((await answer.json()).detail);
        if (answer.status < 500 && answer.status !== 429) return;
      } else if (answer.body) {
        on.open();
        const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
        for (let rest = "", read; !(read = await reader.read()).done && !signal.aborted;) {
          const messages = (rest + read.value).split("\n\n");
          rest = messages.pop() ?? "";
          for (const lines of messages.map((message) => message.split("\n"))) {
            /** @param {string} name */
            const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
            id = field("id") ?? id;
            const data = field("data");
            if (data !== undefined) on.message(field("event"), data);
          }
        }
        if (!signal.aborted) on.lost();
      }
    } catch {
      if (!signal.aborted) on.lost();
    }
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_AFTER_MS));
  }
}

/** @type {OpenPage} */
export function events(view, _, query) {
  /**
   * @param {string} name
   * @param {string} label
   */
  const field = (name, label) =>
    h(
      "label",
      { class: "grow" },
      `${label} `,
      h("input", { name, type: "search", value: query.get(name) ?? "", autocomplete: "off", spellcheck: "false" }),
    );
  show(
    view,
    h(
      "section",
      { "aria-labelledby": "events-title" },
      h(
        "h2",
        { id: "events-title" },
        "Live events ",
        h("small", {}, `up to ${ROWS_MAX} since this page was opened, newest first; filters must match exactly`),
      ),
      h(
        "form",
        { class: "tools", id: "filter", role: "search" },
        field("gateway", "Gateway"),
        field("device", "Device"),
        field("type", "Type"),
        field("lane", "Lane"),
        h("button", {}, "Filter"),
        h("button", { type: "button", id: "pause", "aria-pressed": "false" }, "Pause"),
      ),
      h("p", {}, h("span", { id: "listening", role: "status" }), h("span", { id: "pace" })),
      h("ol", { class: "log", id: "log", "aria-label": "Events" }),
    ),
  );
  /** @type {AbortController | null} */
  let source = null;
  let isOpen = false;
  /** @type {LogLine[]} */
  let rows = [];
  let [paused, fresh, total, serial, since] = [false, false, 0, 0, 0];
  /** @type {number[]} */
  const recent = [];

  /** @param {LogLine} row */
  const keep = (row) => {
    rows.unshift({ ...row, key: (serial += 1) });
    rows.length = Math.min(rows.length, ROWS_MAX);
    fresh = true;
  };
  /**
   * @param {string} kind
   * @param {string} word
   */
  const say = (kind, word, more = "") => {
    show($("listening"), state(kind, word));
    show($("pace"), more);
  };
  const connect = () => {
    source?.abort();
    const wanted = new URLSearchParams(
      [...new FormData($("filter"))].map(([name, value]) => [name, String(value).trim()]).filter(([, value]) => value),
    );
    globalThis.history.replaceState(null, "", wanted.size ? `#/events?${wanted}` : "#/events");
    [rows, total, fresh] = [[], 0, true];
    recent.length = 0;
    say("busy", "connecting");
    source = new AbortController();
    isOpen = false;
    /**
     * @param {string} word
     * @param {string} more
     */
    const closed = (word, more) => {
      isOpen = false;
      say("bad", word, `: ${more}`);
    };
    listen(`/v1/stream?${wanted}`, source.signal, {
      open() {
        [isOpen, since] = [true, performance.now()];
        say("ok", "listening");
      },
      rejected: (detail) => closed("rejected", detail),
      lost: () => closed("disconnected", "reconnecting"),
      message(name, data) {
        if (name === "lagged" || name === "dropped") keep({ skipped: parse(data).skipped });
        if (name) return;
        total += 1;
        recent.push(performance.now());
        if (!paused) keep({ event: parse(data) });
      },
    });
  };
  const draw = setInterval(() => {
    const now = performance.now();
    while (recent.length && now - recent[0] > 5000) recent.shift();
    if (isOpen) {
      const seconds = Math.min(5, Math.max(1, (now - since) / 1000));
      const received = `: ${rate(recent.length / seconds)}/s, ${count(total, "event")} received`;
      if (paused) say("warn", "paused", `${received}; new events are counted but not shown`);
      else say("ok", "listening", received);
    }
    if (!fresh) return;
    fresh = false;
    show(
      $("log"),
      rows.length ? rows.map(line) : h("li", { class: "gap", "data-key": "none" }, "No events received yet."),
    );
  }, DRAW_EVERY_MS);

  $("filter").addEventListener("submit", (event) => {
    event.preventDefault();
    connect();
  });
  $("pause").addEventListener("click", () => {
    paused = !paused;
    $("pause").setAttribute("aria-pressed", String(paused));
  });
  connect();
  return {
    stop() {
      clearInterval(draw);
      source?.abort();
    },
  };
}

/**
 * Keeps the digits of a number that JavaScript would round or print differently, if the browser can.
 * @param {string} _
 * @param {unknown} value
 * @param {{ source?: string }} [context]
 */
function keepDigits(_, value, context) {
  return typeof value === "number" && context?.source && String(value) !== context.source
    ? JSON.rawJSON(context.source)
    : value;
}

/** @param {string} text */
function parse(text) {
  try {
    return JSON.parse(text, keepDigits);
  } catch {
    return { data: text };
  }
}

/** @param {LogLine} line */
function line({ key, event, skipped }) {
  if (!event)
    return h(
      "li",
      { class: "gap", "data-key": `k${key}` },
      skipped === null
        ? "The server restarted. Events that arrived in the meantime are stored but not shown here."
        : `${number(skipped)} events were skipped because this page could not keep up.`,
    );
  return h(
    "li",
    { "data-key": `k${key}` },
    h("span", {}, event.time && moment(event.time)),
    h("b", {}, event.subject ?? event.source ?? ""),
    h("span", {}, `${event.gateway ? nameOf(event.gateway) : "no gateway"} / ${event.lane}`),
    h("span", { title: event.type }, event.extensions?.mqtttopic ?? event.type ?? ""),
    h("code", {}, shorten(dataText(event))),
  );
}
