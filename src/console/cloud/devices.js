// The table of devices, and the page of one device with its charts, events, commands and export.

import {
  $,
  ago,
  ask,
  bytes,
  count,
  duration,
  h,
  hint,
  moment,
  number,
  serverNow,
  show,
  state,
  table,
  token,
} from "./common.js";
import {
  FOR_OPERATORS,
  again,
  askGateway,
  button,
  confirm,
  field,
  labelText,
  link,
  notes,
  onAction,
  showAnswer,
} from "./actions.js";
import { DAY, HOUR, MINUTE, last, plot, trend } from "./plot.js";
import { addRule } from "./rule.js";
import { showEvents } from "./stored.js";

const EXAMPLE =
  `curl -H 'content-type: application/json' -d '{"temperature":21.5}' ` +
  "http://127.0.0.1:8800/v1/devices/sensor-1/events";
/** @type {Record<string, number>} */
const RANGES = { "1 hour": HOUR, "24 hours": DAY, "7 days": 7 * DAY, "30 days": 30 * DAY, "1 year": 365 * DAY };

/** @param {number} ms */
const iso = (ms) => new Date(ms).toISOString();
/** @param {number} ms */
const local = (ms) => iso(ms - new Date(ms).getTimezoneOffset() * 60e3).slice(0, 19);
/** @param {Record<string, any>} values */
const params = (values) =>
  new URLSearchParams(
    Object.entries(values).filter(([, value]) => value !== undefined && value !== null && value !== ""),
  );

/**
 * Returns the notes about history as a whole.
 * @param {DevicePage | Chart} answer
 */
const historyNotes = ({ problem, clock_jump: jump, behind_bytes: behind, quarantined: files, cuts }) => [
  problem,
  jump,
  ...cuts,
  behind > 1e6 && `History is catching up, with ${bytes(behind)} of stored events to go.`,
  files.length > 0 &&
    `Old values or silences may be missing, because ${files.join(", ")} could not be read. ` +
      "Restore a backup, or delete the file.",
];

/** @param {number} offset */
const clockError = (offset) => `${duration(Math.abs(offset) / 1000)} ${offset > 0 ? "ahead" : "behind"}`;

/**
 * Renders a last value, which no longer holds once its device is silent.
 * @param {Series} series
 * @param {number} seen
 */
function lastValue(series, seen) {
  const isOld = serverNow - seen > series.silent_after_ms;
  return h("b", { class: isOld && "old" }, isOld && series.has_value && "was ", last(series));
}

/**
 * Returns the device's own name if it has another one for people, and its other labels.
 * @param {Api["Device"] | Chart} device
 */
const details = ({ device, labels: { name, ...others } }) =>
  [name && device, labelText(others)].filter(Boolean).join(", ");

/**
 * Renders a page of `/v1/devices`.
 * @param {DevicePage} page
 * @param {string} none
 */
export function deviceTable({ items }, none, withGateway = true) {
  /** @type {(series: Series, seen: number) => HTMLElement} */
  const value = (series, seen) =>
    h(
      "span",
      { class: "value" },
      h("span", { class: "soft" }, series.label ?? series.name),
      " ",
      lastValue(series, seen),
      trend(series),
    );
  /** @param {Api["Device"]} device */
  const row = (device) => ({
    key: JSON.stringify([device.device, device.gateway]),
    cells: [
      [
        link("devices", device.device, { gateway: device.gateway }, device.labels.name),
        " ",
        h("small", { class: "soft" }, details(device)),
      ],
      ...(withGateway ? [device.gateway ? link("gateways", device.gateway) : "–"] : []),
      h(
        "div",
        { class: "values" },
        device.series.map((series) => value(series, device.seen_ms)),
        device.total > device.series.length &&
          h("span", { class: "soft" }, `${number(device.total - device.series.length)} more`),
        !device.total && "–",
        device.clock_offset_ms !== null && state("warn", `time ${clockError(device.clock_offset_ms)}`),
      ),
      ago(device.seen_ms),
    ],
  });
  return table(
    "Devices",
    [["Device"], ...(withGateway ? [["Gateway"]] : []), ["Last values", "wide"], ["Last event", "num"]],
    items.map(row),
    none,
  );
}

/**
 * @param {number} offset
 * @param {DevicePage | Chart} answer
 */
function pager(offset, { total, page }) {
  return (
    total > page &&
    h(
      "div",
      { class: "tools" },
      button("back", "Previous", { disabled: !offset }),
      button("on", "Next", { disabled: offset + page >= total }),
      h(
        "span",
        { class: "soft" },
        `${number(offset + 1)}–${number(Math.min(total, offset + page))} of ${number(total)}`,
      ),
    )
  );
}

/** @type {OpenPage} */
export function devices(view, _, query) {
  const search = field("Search names and labels", { id: "search", type: "search", value: query.get("name") ?? "" });
  const section = h(
    "section",
    {},
    h("div", { class: "tools" }, h("h2", {}, "Devices ", h("small", { id: "shown" })), search),
    h("div", { id: "notes" }),
    h("div", { id: "devices" }),
  );
  view.append(section);
  let [offset, page] = [0, 0];
  /** @param {number} to */
  const turn = (to) => ((offset = Math.max(0, to)), again());
  onAction(section, { back: () => turn(offset - page), on: () => turn(offset + page) });
  search.addEventListener("input", () => {
    history.replaceState(null, "", `#/devices?${params({ name: $("search").value })}`);
    turn(0);
  });
  const look = async () => {
    const [name, first] = [$("search").value.trim(), offset];
    const answer = await ask(`/v1/devices?${params({ name, offset })}`);
    if (!section.isConnected || name !== $("search").value.trim() || first !== offset) return;
    page = answer.page;
    show($("shown"), answer.total ? number(answer.total) : "");
    const wrong = answer.wrong_clocks.map((one) => `${one.device} (${clockError(one.clock_offset_ms)})`);
    const clocks =
      wrong.length > 0 &&
      `Check the clocks of ${wrong.join(", ")}. A device that is behind may only be sending old events.`;
    const start = !answer.total &&
      !name && [
        h("p", {}, "No device has sent anything yet. Try this on the gateway's machine, and it appears here:"),
        h("pre", {}, h("code", {}, EXAMPLE)),
      ];
    show($("notes"), notes(...historyNotes(answer), clocks), start);
    show($("devices"), !start && deviceTable(answer, "No device matches the search."), pager(offset, answer));
  };
  return { look, everyMs: 2000 };
}

/** @type {OpenPage} */
export function device(view, [name], query) {
  // The range is the last `span` milliseconds, or `from` to `to`, or else the cloud's choice.
  /** @type {TimeRange} */
  let range = Object.fromEntries(["span", "from", "to"].map((key) => [key, Number(query.get(key)) || undefined]));
  /** @type {Chart} */
  let chart = null;
  /** @type {string} */
  let layout = null;
  let [offset, serial, listed] = [0, 0, 0];
  const times = ["From", "To"].map((label) =>
    field(label, { id: label.toLowerCase(), type: "datetime-local", step: 1 }),
  );
  const page = h(
    "div",
    {},
    h("p", {}, h("a", { href: "#/devices" }, "← Devices")),
    h(
      "section",
      { class: "device" },
      h(
        "div",
        { class: "tools" },
        h("h2", { id: "title" }, name),
        button("export", "Export…"),
        button("alert", "Alert…", FOR_OPERATORS),
      ),
      h(
        "div",
        { class: "tools" },
        h("div", { id: "ranges", class: "choices", role: "group", "aria-label": "Time range" }),
        times,
        field("Series", { id: "filter", type: "search", size: 10 }),
      ),
      h("div", { id: "notes" }),
      h("div", { id: "charts", class: "charts" }),
      h("div", { id: "pages" }),
    ),
    h("section", {}, h("h2", {}, "Events ", h("small", {}, "the last ones in this time")), h("div", { id: "events" })),
    h(
      "section",
      { ...FOR_OPERATORS, id: "commands-part", hidden: true },
      h(
        "div",
        { class: "tools" },
        h("h2", {}, "Commands"),
        button("pending", "Show pending"),
        button("command", "Send…"),
      ),
      h("div", { id: "commands" }),
    ),
  );
  view.append(page);
  /** @param {TimeRange} wanted */
  const choose = (wanted) => {
    [range, listed] = [wanted, 0];
    history.replaceState(
      null,
      "",
      `#/devices/${encodeURIComponent(name)}?${params({ gateway: query.get("gateway"), ...range })}`,
    );
    again();
  };
  /** @type {Zoom} */
  const zoom = (from, to) => to - from >= 1000 && choose({ from: Math.round(from), to: Math.round(to) });
  /** @param {number} to */
  const turn = (to) => ((offset = Math.max(0, to)), again());
  const pending = () => showAnswer($("commands"), () => pendingCommands(chart.gateway, name));
  times.forEach((time) =>
    time.addEventListener("change", () => zoom(new Date($("from").value).getTime(), new Date($("to").value).getTime())),
  );
  $("filter").addEventListener("input", () => turn(0));
  onAction(page, {
    range: (target) => choose({ span: RANGES[target.textContent] }),
    back: () => turn(offset - chart.page),
    on: () => turn(offset + chart.page),
    export: () => chart && download(chart, $("filter").value.trim()),
    alert: () => chart && addRule(chart),
    command: () => sendCommand(chart.gateway, name, pending),
    pending,
  });

  const look = async () => {
    const mine = (serial += 1);
    const when = range.span
      ? { from: iso(liveStart(range.span)) }
      : range.from && range.to
        ? { from: iso(range.from), to: iso(range.to) }
        : {};
    const selected = new URLSearchParams({ device: name });
    if (query.has("gateway")) selected.set("gateway", query.get("gateway"));
    /** @param {object} more */
    const of = (more) => `${selected}&${params(more)}`;
    const wantedPage = { name: $("filter").value.trim(), offset, ...when };
    const answer = await ask(`/v1/series?${of(wantedPage)}`);
    const bars = counterSteps(answer);
    if (bars) {
      // The first answer's steps remain if the cloud refuses these, as for a zone that it does not know.
      const second = await ask(`/v1/series?${of({ ...wantedPage, ...bars })}`).catch(() => answer);
      const counters = new Map(second.series.filter((one) => one.is_counter).map((one) => [one.name, one]));
      answer.series = answer.series.map((series) => counters.get(series.name) ?? series);
    }
    if (mine !== serial || !page.isConnected) return;
    chart = answer;
    drawHead(chart, range);
    // The charts keep their focus and pointer as long as the layout stays.
    const wanted = JSON.stringify(chart.series.map((series) => series.name));
    if (wanted !== layout) $("charts").replaceChildren(...chart.series.map(() => h("div", {}, h("h3"), h("div"))));
    layout = wanted;
    chart.series.forEach((series, at) => {
      const [title, target] = /** @type {HTMLCollectionOf<HTMLElement>} */ ($("charts").children[at].children);
      const remarks = [
        series.is_counter && `increase per ${duration(series.step_ms / 1000)}, `,
        (series.is_counter || serverNow - series.at_ms > 2 * MINUTE) && ["last reading ", ago(series.at_ms)],
      ];
      show(
        title,
        h("span", { title: series.name }, series.label ?? series.name, " ", h("small", { class: "soft" }, remarks)),
        lastValue(series, chart.seen_ms),
      );
      plot(target, series, chart.from_ms, chart.to_ms, zoom);
    });
    show($("pages"), pager(offset, chart), legend(chart));
    if (performance.now() - listed < 10e3 && listed) return;
    listed = performance.now();
    const events = await ask(`/v1/events?${of({ from: iso(chart.from_ms), to: iso(chart.to_ms) })}`);
    if (page.isConnected) showEvents($("events"), events);
  };
  return { look, everyMs: 2000 };
}

/**
 * Returns the start of the last `span` milliseconds. The cloud would read stored events for a start within its steps.
 * @param {number} span
 */
function liveStart(span) {
  const step = span > 7 * DAY ? HOUR : span > DAY ? 15 * MINUTE : MINUTE;
  return Math.floor((serverNow - span) / step) * step;
}

/**
 * Returns the query for the bars of counters: local days in a week or more, and hours in a day or more.
 * @param {Chart} chart
 */
function counterSteps({ series, from_ms: from, to_ms: to }) {
  if (to - from < DAY || !series.some((one) => one.is_counter)) return null;
  const isDaily = to - from >= 7 * DAY;
  const start = isDaily ? new Date(from).setHours(0, 0, 0, 0) : new Date(from).setMinutes(0, 0, 0);
  return { from: iso(start), step: isDaily ? "1d" : "1h", time_zone: Intl.DateTimeFormat().resolvedOptions().timeZone };
}

/** @param {Chart} chart */
function legend({ total, series }) {
  if (!total) return hint("No series to show. History reads JSON and text.");
  return hint(
    "Drag across a chart to zoom in. A dashed line is a value that holds while nothing new arrives.",
    series.some((one) => one.approximate.length) &&
      " Gray steps are approximate, because their events are too many to read or no longer stored.",
    series.some((one) => one.uncertain.length) &&
      " Red steps have readings whose time is uncertain, from a wrong clock.",
  );
}

/** @param {Chart} chart */
function clockNote({ clock_offset_ms: offset, seen_ms: seen }) {
  if (offset === null) return null;
  const isUnset = seen + offset < Date.UTC(2001, 0);
  const effect =
    offset > 0 || isUnset
      ? "so it is drawn at its arrival. Check the clocks of device and gateway."
      : "and it is drawn at that time. Either the device's clock is slow, or it is sending old events.";
  return `The last event's time is ${clockError(offset)}, ${effect}`;
}

/**
 * @param {Chart} chart
 * @param {TimeRange} range
 */
function drawHead(chart, range) {
  show(
    $("title"),
    chart.labels.name || chart.device || "(no name)",
    " ",
    h(
      "small",
      {},
      details(chart) && `${details(chart)}, `,
      chart.gateway && ["on ", link("gateways", chart.gateway), ", "],
      "last event ",
      ago(chart.seen_ms),
    ),
  );
  show(
    $("ranges"),
    Object.entries(RANGES).map(([label, ms]) =>
      button("range", label, { "data-key": label, "aria-pressed": String(ms === range.span) }),
    ),
  );
  const omission = chart.omission && `A part of this device's events gives no readings: ${chart.omission}`;
  show($("notes"), notes(...historyNotes(chart), clockNote(chart), omission));
  for (const id of /** @type {const} */ (["from", "to"]))
    if (!["from", "to"].includes(document.activeElement.id)) $(id).value = local(chart[`${id}_ms`]);
  $("commands-part").hidden = !chart.gateway;
}

/**
 * @param {Chart} chart
 * @param {string} filter
 */
function download(chart, filter) {
  const formats = { csv: "CSV, for a spreadsheet", parquet: "Parquet", ndjson: "NDJSON, with the whole events" };
  const choice = h(
    "label",
    {},
    "Format ",
    h(
      "select",
      { name: "format" },
      Object.entries(formats).map(([value, text]) => h("option", { value }, text)),
    ),
  );
  /** @param {Values} values */
  const send = async ({ format, series }) => {
    const asked = params({
      format,
      device: chart.device,
      gateway: chart.gateway,
      series: format === "ndjson" ? "" : series,
      from: iso(chart.from_ms),
      to: iso(chart.to_ms),
    });
    const answer = await fetch(`/v1/export?${asked}`, {
      headers: token.get() ? { authorization: `Bearer ${token.get()}` } : {},
    });
    if (!answer.ok) throw new Error((await answer.json()).detail);
    const href = URL.createObjectURL(await answer.blob());
    h("a", { href, download: `${chart.device}-${local(chart.from_ms).slice(0, 10)}.${format}` }).click();
    setTimeout(() => URL.revokeObjectURL(href), 60e3);
    const path = /** @type {`/v1/exports/${string}`} */ (answer.headers.get("location"));
    return (await ask(path).catch(() => /** @type {Partial<Api["Export"]>} */ ({}))).note;
  };
  const [from, to] = [chart.from_ms, chart.to_ms].map((ms) => local(ms).replace("T", " "));
  const text = `Every reading from ${from} to ${to}, your time. The file has its times in UTC.`;
  confirm({
    title: `Export ${chart.device}`,
    text,
    label: "Download",
    fields: [choice, field("Series", { name: "series", value: `*${filter}${filter && "*"}` })],
    send,
  });
}

/**
 * @param {string} gateway
 * @param {string} device
 * @param {() => void} done
 */
function sendCommand(gateway, device, done) {
  /** @param {Values} values */
  const send = async ({ name, data }) => {
    await ask(`/v1/gateways/${encodeURIComponent(gateway)}/devices/${encodeURIComponent(device)}/commands`, {
      name,
      data: data ? JSON.parse(data) : undefined,
    });
    done();
  };
  const fields = [field("Name", { name: "name", required: true }), field("Data, as JSON (optional)", { name: "data" })];
  confirm({
    title: `Send a command to ${device}`,
    text: "The gateway keeps it until the device responds.",
    label: "Send",
    fields,
    send,
  });
}

/**
 * @param {string} gateway
 * @param {string} device
 */
async function pendingCommands(gateway, device) {
  const all = (await askGateway(gateway, { commands: { device } }))
    .split("\n")
    .filter(Boolean)
    .map((line) => JSON.parse(line));
  /** @param {PendingCommand} command */
  const row = (command) => [command.name, moment(command.created), moment(command.expires), h("code", {}, command.id)];
  return table(
    count(all.length, "pending command"),
    [["Command"], ["Sent"], ["Expires"], ["ID", "wide"]],
    all.map(row),
    "No command is pending.",
  );
}
