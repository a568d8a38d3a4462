// The page of one device with its charts, events, commands and export, and the parts that other pages share with it.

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
  timeZone,
} from "./common.js";
import {
  FOR_OPERATORS,
  again,
  askGateway,
  button,
  confirm,
  explain,
  field,
  labelText,
  link,
  notes,
  onAction,
  showAnswer,
} from "./actions.js";
import { DAY, HOUR, MINUTE } from "./chart.js";
import { extremes, last, marksKey, plot, totalIncrease } from "./plot.js";
import { nameDevice } from "./naming.js";
import { fetchRaw } from "./raw.js";
import { saveFile } from "./record.js";
import { addRule } from "./rule.js";
import { isPolled, showEvents } from "./stored.js";
import { watchesSection } from "./watches.js";

/**
 * The kind of mark for each state of a device.
 * @type {Record<string, string>}
 */
export const STATE_KINDS = { critical: "bad", warning: "warn", stale: "off", info: "info", ok: "ok", removed: "off" };
/** @type {Record<string, number>} */
const RANGES = { "1 hour": HOUR, "24 hours": DAY, "7 days": 7 * DAY, "30 days": 30 * DAY, "1 year": 365 * DAY };

/** @param {number} ms */
const iso = (ms) => new Date(ms).toISOString();
/** @param {number} ms */
const local = (ms) => iso(ms - new Date(ms).getTimezoneOffset() * 60e3).slice(0, 19);
/** @param {Record<string, any>} values */
export const params = (values) =>
  new URLSearchParams(
    Object.entries(values).filter(([, value]) => value !== undefined && value !== null && value !== ""),
  );

/**
 * Returns the notes about history as a whole.
 * @param {DevicePage | Chart | Api["Comparison"]} answer
 */
export const historyNotes = ({ problem, clock_jump, behind_bytes: behind, quarantined: files, cuts, missing }) => [
  problem,
  clock_jump,
  ...cuts,
  ...missing.map((events) => `History lacks ${events}.`),
  behind > 1e6 && `History is catching up, with ${bytes(behind)} of stored events to go.`,
  files.length > 0 &&
    `Old values or silences may be missing, because ${files.join(", ")} could not be read. ` +
      "Restore a backup, or delete the file.",
];

/** @param {number} offset */
export const clockError = (offset) => `${duration(Math.abs(offset) / 1000)} ${offset > 0 ? "ahead" : "behind"}`;

/**
 * Renders a last value. One that may no longer hold has "was" and its age.
 * @param {Series} series
 * @param {Api["Device"] | Chart} device
 */
export function lastValue(series, device) {
  const text = last(series, device.alerts);
  if (!series.has_value) return h("b", { class: "old" }, text);
  if (!series.is_stale) return h("b", {}, text);
  return h("b", { class: "old" }, `was ${text} `, h("small", {}, ago(series.at_ms)));
}

/** @param {Api["OpenAlert"]} alert */
export const alertName = (alert) => (alert.labels.tidegate_unjudged ? `${alert.rule} cannot judge` : alert.rule);

/** @param {Api["OpenAlert"]} alert */
const handling = (alert) => (alert.is_silenced ? " (silenced)" : alert.acknowledged_by ? " (acknowledged)" : "");

/**
 * Renders the state of a device with its reasons.
 * @param {Api["Device"]} device
 */
export function deviceState(device) {
  const reasons = new Set(device.alerts.map((alert) => alertName(alert) + handling(alert)));
  if (device.is_stale) reasons.add(device.is_gateway_offline ? "gateway offline" : "readings overdue");
  return [state(STATE_KINDS[device.state], device.state), " ", h("small", { class: "why" }, [...reasons].join(", "))];
}

/**
 * Returns the device's own name if it has another one for people, and its other labels.
 * @param {Api["Device"] | Chart} device
 */
const details = ({ device, labels: { name, ...others } }) =>
  [name && device, labelText(others)].filter(Boolean).join(", ");

/**
 * @param {number} offset
 * @param {DevicePage | Chart} answer
 */
export function pager(offset, { total, page }) {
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

/**
 * Creates the controls for the time of a chart: the last `span` milliseconds, or `from` to `to`, or else the cloud's
 * choice. They start from `query`, and call `onChange`.
 * @param {URLSearchParams} query
 * @param {(range: TimeRange) => void} onChange
 */
export function timeRange(query, onChange) {
  /** @type {TimeRange} */
  let range = Object.fromEntries(["span", "from", "to"].map((key) => [key, Number(query.get(key)) || undefined]));
  /** @param {TimeRange} wanted */
  const choose = (wanted) => {
    range = wanted;
    onChange(range);
  };
  /** @type {Zoom} */
  const zoom = (from, to) => to - from >= 1000 && choose({ from: Math.round(from), to: Math.round(to) });
  const times = ["From", "To"].map((label) =>
    field(label, { id: label.toLowerCase(), type: "datetime-local", step: 1 }),
  );
  times.forEach((time) =>
    time.addEventListener("change", () => zoom(new Date($("from").value).getTime(), new Date($("to").value).getTime())),
  );
  return {
    controls: [h("div", { id: "ranges", class: "choices", role: "group", "aria-label": "Time range" }), times],
    zoom,
    range: () => range,
    onButton: (/** @type {HTMLElement} */ target) => choose({ span: RANGES[target.textContent] }),
    /** Returns the parameters for the cloud. */
    asked() {
      if (range.span) return { from: iso(liveStart(range.span)) };
      return range.from && range.to ? { from: iso(range.from), to: iso(range.to) } : {};
    },
    /** @param {ShownRange} shown */
    draw(shown) {
      show(
        $("ranges"),
        Object.entries(RANGES).map(([label, ms]) =>
          button("range", label, { "data-key": label, "aria-pressed": String(ms === range.span) }),
        ),
      );
      for (const id of /** @type {const} */ (["from", "to"]))
        if (!["from", "to"].includes(document.activeElement?.id ?? "")) $(id).value = local(shown[`${id}_ms`]);
    },
  };
}

/** @type {OpenPage} */
export function device(view, [name], query) {
  /** @type {Chart} */
  let chart;
  let layout = "";
  let [offset, serial, listed] = [0, 0, 0];
  const time = timeRange(query, (range) => {
    listed = 0;
    const kept = params({ gateway: query.get("gateway"), series: $("filter").value.trim(), ...range });
    history.replaceState(null, "", `#/devices/${encodeURIComponent(name)}?${kept}`);
    again();
  });
  const watches = watchesSection();
  const page = h(
    "div",
    {},
    h("p", {}, h("a", { href: "#/devices" }, "← Devices")),
    h(
      "section",
      { id: "device", class: "device" },
      h("h2", { id: "title" }, name),
      h(
        "div",
        { class: "tools buttons" },
        button("fetch", "Fetch raw events…", { ...FOR_OPERATORS, id: "fetch", hidden: true }),
        button("names", "Names…", FOR_OPERATORS),
        button("export", "Export…"),
        button("alert", "Alert…", FOR_OPERATORS),
      ),
      h("div", { class: "tools" }, time.controls, field("Series", { id: "filter", type: "search", size: 10 })),
      h("ul", { id: "alarms", class: "troubles" }),
      h("div", { id: "notes" }),
      h("div", { id: "charts", class: "charts" }),
      h("div", { id: "pages" }),
    ),
    watches.element,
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
  /** @param {number} to */
  const turn = (to) => ((offset = Math.max(0, to)), again());
  const pending = () => showAnswer($("commands"), () => pendingCommands(chart.gateway, name));
  $("filter").value = query.get("series") ?? "";
  $("filter").addEventListener("input", () => turn(0));
  onAction(page, {
    ack: acknowledge,
    range: time.onButton,
    back: () => turn(offset - chart.page),
    on: () => turn(offset + chart.page),
    export: () => chart && download(chart, $("filter").value.trim()),
    names: () => chart && nameDevice(chart, $("filter").value.trim()),
    fetch: () => fetchRaw(chart),
    alert: () => chart && addRule(chart),
    command: () => sendCommand(chart.gateway, name, pending),
    pending,
  });

  /** @param {Status} status */
  const look = async (status) => {
    const mine = (serial += 1);
    const selected = new URLSearchParams({ device: name });
    for (const gateway of query.getAll("gateway")) selected.set("gateway", gateway);
    /** @param {object} more */
    const of = (more) => `${selected}&${params(more)}`;
    const wantedPage = { name: $("filter").value.trim(), offset, ...time.asked() };
    const answer = await ask(`/v1/series?${of(wantedPage)}`);
    const bars = counterSteps(answer);
    if (bars) {
      // The first answer's steps remain if the cloud refuses these, as for a zone that it does not know.
      const second = await ask(`/v1/series?${of({ ...wantedPage, ...bars })}`).catch(() => answer);
      // A series is listed once more for each earlier unit.
      answer.series = [...new Set(answer.series.map((one) => one.name))].flatMap((named) => {
        const counters = second.series.filter((one) => one.is_counter && one.name === named);
        return counters.length ? counters : answer.series.filter((one) => one.name === named);
      });
    }
    if (mine !== serial || !page.isConnected) return;
    const isFirstLook = !chart;
    chart = answer;
    sortByUrgency(chart, wantedPage.name);
    // This is decided once, so that the controls do not move under a finger.
    const isUrgent = isFirstLook && (query.has("series") || chart.alerts.length > 0);
    if (isUrgent) $("device").classList.add("urgent");
    drawHead(chart);
    time.draw(chart);
    watches.look(chart, status);
    // The charts keep their focus and pointer as long as the layout stays.
    const wanted = JSON.stringify(chart.series.map((series) => series.name));
    if (wanted !== layout)
      $("charts").replaceChildren(...chart.series.map(() => h("div", {}, h("h3"), h("div"), h("div"))));
    layout = wanted;
    chart.series.forEach((series, at) => {
      const [title, target, key] = /** @type {HTMLCollectionOf<HTMLElement>} */ ($("charts").children[at].children);
      show(title, heading(series, chart, time.range()));
      plot(target, [{ series, name: series.label ?? series.name }], chart, time.zoom);
      show(key, marksKey([series]));
    });
    show(
      $("pages"),
      pager(offset, chart),
      chart.hidden > 0 &&
        hint(`${number(chart.hidden)} hidden series. A search finds them, and “Names…” shows them again.`),
      chart.total ? legend(chart.series, chart) : hint("No series to show. History reads JSON and text."),
    );
    if (isUrgent) revealFirstChart();
    if (performance.now() - listed < 10e3 && listed) return;
    listed = performance.now();
    const events = await ask(`/v1/events?${of({ from: iso(chart.from_ms), to: iso(chart.to_ms) })}`);
    if (!page.isConnected) return;
    showEvents($("events"), events);
    const newest = events.items.length ? events : await ask(`/v1/events?${selected}`);
    if (page.isConnected) $("commands-part").hidden = !chart.gateway || isPolled(newest);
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
 * Returns the query for the bars of counters: hours from a day on, local days from a week, and months from half a year.
 * The first and the last bar end with the range, so that their sum is the total of exactly that time.
 * @param {Chart} chart
 */
function counterSteps({ series, from_ms: from, to_ms: to }) {
  if (to - from < DAY || !series.some((one) => one.is_counter)) return null;
  const step = to - from >= 180 * DAY ? "1mo" : to - from >= 7 * DAY ? "1d" : "1h";
  return { from: iso(from), to: iso(to), step, time_zone: timeZone };
}

/**
 * Renders a series' name and its last value. A chart of the past is headed by the values of its own time.
 * @param {Series} series
 * @param {Chart} chart
 * @param {TimeRange} range
 */
function heading(series, chart, range) {
  const isEarlierUnit = series.unit_until_ms !== null;
  const isPast = isEarlierUnit || series.at_ms >= chart.to_ms || (range.to ?? Infinity) < serverNow - MINUTE;
  const remarks = [];
  const step = series.step_ms === 31 * DAY ? "month" : duration(series.step_ms / 1000);
  if (series.is_counter) remarks.push(`increase per ${step}`);
  if (series.unit_until_ms !== null) remarks.push([`in ${series.unit} until `, ago(series.unit_until_ms)]);
  else if (isPast && !series.is_stale) remarks.push(`now ${last(series, chart.alerts)}`);
  else if (isPast) remarks.push([`last ${last(series, chart.alerts)}, `, ago(series.at_ms)]);
  else if (!(series.is_stale && series.has_value) && (series.is_counter || serverNow - series.at_ms > 2 * MINUTE))
    remarks.push(["last reading ", ago(series.at_ms)]);
  const small = h(
    "small",
    { class: "soft" },
    remarks.map((remark, at) => [at > 0 && ", ", remark]),
  );
  const then = series.is_counter ? totalIncrease(series) : [...new Set(extremes(series))].join(" to ");
  return [
    h("span", { title: series.name }, series.label ?? series.name, " ", small),
    isPast ? h("b", {}, then) : lastValue(series, chart),
  ];
}

/**
 * @param {Series[]} series
 * @param {Chart | Api["Comparison"]} chart
 */
export function legend(series, chart) {
  return hint(
    "Drag across a chart to zoom in. A dashed line is a value that holds while nothing new arrives.",
    series.some((one) => one.approximate.length) &&
      " Gray steps are approximate, because their events are too many to read or no longer stored.",
    series.some((one) => one.is_counter && one.approximate.length) &&
      " A counter's step is also gray at a gap, a jump, or a fall that may be no reset.",
    series.some((one) => one.uncertain.length) &&
      " Purple steps have readings whose time is uncertain, from a wrong clock.",
    !chart.has_all_episodes && " Some episodes may be missing, because they are too many or cannot be read.",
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
 * Puts the series that `wanted` names first, and then those that alarm, the worst first.
 * @param {Chart} chart
 * @param {string} wanted
 */
function sortByUrgency({ series, alerts }, wanted) {
  const worstFirst = Object.keys(STATE_KINDS).flatMap((kind) => alerts.filter(({ severity }) => severity === kind));
  const urgent = [wanted, ...wanted.split(", "), ...worstFirst.map((alert) => alert.series)];
  /** @param {Series} _ */
  const rank = ({ name }) => (urgent.includes(name) ? urgent.indexOf(name) : urgent.length);
  series.sort((a, b) => rank(a) - rank(b));
}

/** @param {Api["OpenAlert"]} alert */
function firing(alert) {
  const { rule, gateway, device, series, severity, acknowledged_by: by } = alert;
  const key = JSON.stringify({ rule, gateway, device, series });
  return h(
    "li",
    { class: severity === "critical" ? "alarm" : "alarm warn", "data-key": key + alert.since_ms },
    h(
      "span",
      {},
      state(STATE_KINDS[severity], severity),
      ` ${rule}${alert.is_silenced ? " (silenced)" : ""}, since `,
      moment(alert.since_ms),
      `: ${alert.finding}`,
    ),
    by ? h("b", {}, `acknowledged by ${by}`) : button("ack", "Acknowledge", { ...FOR_OPERATORS, "data-alert": key }),
  );
}

/** @param {HTMLElement} target */
const acknowledge = (target) =>
  ask("/v1/alerts/ack", JSON.parse(target.dataset.alert ?? "")).then(again, (error) =>
    confirm({ title: "The alert is not acknowledged", text: explain(error) }),
  );

/** Scrolls to the device's name if the first chart would not fit on the screen. */
function revealFirstChart() {
  const figure = $("charts").querySelector("figure");
  if (figure && figure.getBoundingClientRect().bottom > innerHeight) $("title").scrollIntoView();
}

/** @param {Chart} chart */
function drawHead(chart) {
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
  const omission = chart.omission && `A part of this device's events gives no readings: ${chart.omission}`;
  const stale = chart.is_gateway_offline ? "Its gateway is offline" : "Its readings are overdue";
  // On a phone, only these alerts stand above the first chart.
  const leading = chart.alerts.filter(({ series }) => !series || series === chart.series[0]?.name);
  show($("alarms"), leading.map(firing));
  show(
    $("notes"),
    h("ul", { class: "troubles" }, chart.alerts.filter((alert) => !leading.includes(alert)).map(firing)),
    notes(
      chart.is_stale && [`${stale}. The last reading was `, ago(chart.reading_ms), "."],
      chart.state === "removed" && ["This device was removed. Its last reading was ", ago(chart.reading_ms), "."],
      ...historyNotes(chart),
      clockNote(chart),
      omission,
    ),
  );
  $("fetch").hidden = !chart.gateway || !chart.series.some((series) => series.summarized.length);
}

/**
 * @param {Chart} chart
 * @param {string} filter
 */
function download(chart, filter) {
  // The search also finds labels, but an export selects only by name.
  const isByName = chart.series.every(({ name }) => name.includes(filter));
  const formats = { csv: "CSV, for programs", parquet: "Parquet", ndjson: "NDJSON, with the whole events" };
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
    const answer = await fetch(`/v1/export?${asked}&partial=true`);
    if (!answer.ok) throw new Error((await answer.json()).detail);
    saveFile(await answer.blob(), `${chart.device}-${local(chart.from_ms).slice(0, 10)}.${format}`);
    const path = /** @type {`/v1/exports/${string}`} */ (answer.headers.get("location"));
    const { note, missing } = await ask(path).catch(() => /** @type {Partial<Api["Export"]>} */ ({}));
    return missing?.length ? `The file may lack ${missing.join("; ")}` : note;
  };
  const [from, to] = [chart.from_ms, chart.to_ms].map((ms) => local(ms).replace("T", " "));
  const text = [
    `Every reading from ${from} to ${to}, your time. The file has its times in UTC. For people, download `,
    h("a", { href: `#/record?${params({ gateway: chart.gateway })}` }, "a month's record"),
    " as a spreadsheet.",
  ];
  confirm({
    title: `Export ${chart.device}`,
    text,
    label: "Download",
    fields: [choice, field("Series", { name: "series", value: filter && isByName ? `*${filter}*` : "*" })],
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
