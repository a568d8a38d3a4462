// What a site looks like now: its state, its values as tiles, and their course on one time axis.
// The cloud chooses the values. The start page shows the first of them, with the parts that are exported here.

import { $, ago, ask, count, duration, find, groups, h, hint, number, serverNow, show, state, svg } from "./common.js";
import { again, nameOf, notes, onAction } from "./actions.js";
import { DAY, HOUR, MINUTE } from "./chart.js";
import { COLORS } from "./compare.js";
import { alertName, params, timeRange } from "./devices.js";
import { isBoolean, isQuantity, lastNumber, marksKey, outline, plotStacked } from "./plot.js";

/** The number of charts with numbers on the time axis, and of those with states. */
const QUANTITIES_MAX = 4;
const STATES_MAX = 2;
/** Each series costs history a request, so the charts follow more slowly than the values. */
const CHARTS_EVERY_MS = 30e3;

/** The mark of each state of a site, and of each severity. */
export const MARKS = {
  critical: "bad",
  error: "bad",
  warning: "warn",
  unknown: "off",
  info: "info",
  unwatched: "off",
  ok: "ok",
};

/** @type {Record<string, string>} */
const STANDINGS = {
  free: "The gateway is not in the fleet",
  retired: "The gateway has taken another ID",
  pending: "The gateway has not joined yet",
  revoked: "The gateway is revoked",
  reserved: "The site waits for a new machine",
};

/** @param {SiteValue} value */
const keyOf = ({ device, series: [{ name }] }) => JSON.stringify([device, name]);
/** @param {SiteValue} value */
const deviceName = ({ device, labels }) => labels.name || device;
/** @param {SiteValue} value */
const seriesName = ({ series: [{ name, label }] }) => label ?? name;

/** @type {(gateway: string, device: string, series: string) => string} */
const chartLink = (gateway, device, series) => `#/devices/${encodeURIComponent(device)}?${params({ gateway, series })}`;
/** @param {SiteValue} value */
const linkOf = ({ gateway, device, series: [{ name }] }) => chartLink(gateway, device, name);

/**
 * Returns the link to an alert's charts. Those of a model's alarm show the series that have caused it.
 * @param {Api["OpenAlert"]} alert
 */
function alertLink({ gateway, device, series, facts }) {
  const observation = facts.kind === "episode" ? facts.episode.observation : null;
  const unusual = (observation?.kind === "alarm" && observation.unusual) || [];
  return chartLink(gateway, device, [...unusual.map((observed) => observed.series), series].join(", "));
}

// --- the state ---

/** @param {Api["Site"]} site */
export const siteState = (site) => h("span", { class: "pill" }, state(MARKS[site.state], site.state));

/**
 * Says how much is known about a site.
 * @param {Api["Site"]} site
 * @returns {Child}
 */
export function knowledge(site) {
  const { devices, last_seen_ms: seenMs } = site;
  if (site.standing !== "joined") return STANDINGS[site.standing];
  if (seenMs === null) return "No report of the gateway is known";
  if (!site.is_online) return ["Offline, last report ", ago(seenMs)];
  const stale = `#/devices?${new URLSearchParams({ name: site.gateway, state: "stale" })}`;
  return [
    site.has_health ? "Online" : "Online, but without a recent heartbeat",
    devices && ` · ${devices.total ? count(devices.total, "device") : "no device has sent yet"}`,
    devices && devices.stale > 0 && [", ", h("a", { href: stale }, `${number(devices.stale)} stale`)],
    !site.has_rules && " · no alert rule is confirmed",
  ];
}

/**
 * Lists some of a site's alerts and its problems, each in one line.
 * @param {Api["Site"]} site
 * @param {Api["OpenAlert"][]} listed
 */
export function findings({ alerts, firing, problems }, listed) {
  // A problem becomes an alert after some minutes.
  const others = problems.filter(({ id }) => !alerts.some(({ device, series }) => !device && series === id));
  const summaries = others.map(({ summary }) => summary).join(" · ");
  const further = firing - alerts.length;
  /** @param {Api["OpenAlert"]} alert */
  const line = (alert) =>
    alert.device
      ? alertLine(alert, alertLink(alert), `${alert.device_name}: ${alert.finding}`)
      : alertLine(alert, "#/alerts", alert.summary);
  return h(
    "ul",
    { class: "findings" },
    listed.map(line),
    further > 0 && h("li", {}, h("a", { href: "#/alerts" }, count(further, "more alert"))),
    summaries && h("li", { class: "warning" }, h("span", { class: "brief", title: summaries }, summaries)),
  );
}

/**
 * @param {Api["OpenAlert"]} alert
 * @param {string} href
 * @param {string} summary
 */
export function alertLine(alert, href, summary) {
  const remarks = [
    [`${alert.rule}, ${alert.severity}, began `, ago(alert.since_ms)],
    alert.stale_since_ms !== null && [", last known ", ago(alert.stale_since_ms)],
    alert.acknowledged_by && `, acknowledged by ${alert.acknowledged_by}`,
    alert.is_silenced && ", silenced",
  ];
  return h(
    "li",
    { class: alert.severity },
    h("a", { href, class: "brief", title: summary }, summary),
    h("small", { class: "soft" }, remarks),
  );
}

// --- the values ---

/**
 * Renders a last value, with its unit in smaller type.
 * @param {SiteValue} value
 */
function reading(value) {
  const [series] = value.series;
  if (!series.has_value) return h("b", { class: "old" }, "no value");
  const text = isBoolean(series) ? (series.number ? "on" : "off") : lastNumber(series, value.alerts);
  return h(
    "b",
    { class: series.is_stale && "old", title: series.text },
    series.is_stale && h("small", {}, "was "),
    text,
    series.unit && h("small", {}, ` ${series.unit}`),
  );
}

/**
 * Renders the values of a site on the start page. They name their devices only if the series do not tell them apart.
 * @param {SiteValue[]} values
 */
export function briefValues(values) {
  const names = new Set(values.map(seriesName)).size;
  /** @param {SiteValue} value */
  const item = (value) => {
    const title = `${deviceName(value)} · ${seriesName(value)}`;
    const name = names === values.length ? seriesName(value) : title;
    const [series] = value.series;
    const age = series.is_stale && series.has_value && h("span", {}, ago(series.at_ms));
    return h("li", { class: value.alerts[0]?.severity }, h("span", { title }, name), reading(value), age);
  };
  return values.length > 0 && h("ul", { class: "readings" }, values.map(item));
}

/**
 * @param {SiteValue} value
 * @param {Courses} [day]
 */
function tile(value, day) {
  const [alert] = value.alerts;
  const course = day?.series.get(keyOf(value));
  const isStale = value.is_stale || value.series[0].is_stale;
  const trouble = alert ? state(MARKS[alert.severity], alertName(alert)) : isStale && state("off", "stale");
  return h(
    "a",
    {
      class: `tile ${alert?.severity ?? (isStale ? "stale" : "")}`,
      href: linkOf(value),
      "data-key": keyOf(value),
    },
    h("span", { class: "title" }, seriesName(value), " ", h("span", { class: "soft" }, deviceName(value))),
    reading(value),
    h("small", { class: "soft" }, trouble, h("span", {}, ago(value.series[0].at_ms))),
    day && course && outline(course, day),
  );
}

// --- the course ---

/**
 * Fetches the course of each value for the same time.
 * @param {SiteValue[]} values
 * @param {{ from?: string, to?: string }} asked
 * @returns {Promise<Courses>}
 */
async function fetchCourses(values, asked) {
  /** @type {Courses} */
  const courses = { series: new Map(), from_ms: Infinity, to_ms: -Infinity };
  // One request at a time leaves history's other turns to other pages.
  for (const [name, having] of groups(values, (value) => value.series[0].name)) {
    const devices = JSON.stringify(having.map(({ gateway, device }) => [gateway, device]));
    const { items, from_ms, to_ms } = await ask(`/v1/comparison?${params({ name, devices, ...asked })}`);
    for (const item of items) courses.series.set(keyOf(item), item.series[0]);
    courses.from_ms = Math.min(courses.from_ms, from_ms);
    courses.to_ms = Math.max(courses.to_ms, to_ms);
  }
  return courses;
}

/**
 * Returns the start of the last day, which is later for a site that is younger.
 * @param {SiteValue[]} values
 */
function dayStart(values) {
  const first = Math.min(serverNow - HOUR, ...values.map(({ series }) => series[0].first_ms));
  return new Date(Math.floor(Math.max(first, serverNow - DAY) / MINUTE) * MINUTE).toISOString();
}

/**
 * Returns the lines of each chart. The same quantity of several devices shares one, and the states follow the first.
 * @param {SiteValue[]} values
 * @param {Courses} courses
 */
function stack(values, courses) {
  const lines = values.flatMap((value) => {
    const series = courses.series.get(keyOf(value));
    return series ? [{ value, series, name: `${seriesName(value)} of ${deviceName(value)}` }] : [];
  });
  const quantities = groups(
    lines.filter(({ series }) => isQuantity(series)),
    ({ series }) => JSON.stringify([series.name, series.label, series.unit, series.is_counter]),
  );
  // A device has the same color in each chart.
  const devices = [...new Set(values.map(({ device }) => device))];
  const charts = [...quantities.values()]
    .slice(0, QUANTITIES_MAX)
    .map((all) =>
      all.map((line) => ({ ...line, color: all.length > 1 ? COLORS[devices.indexOf(line.value.device)] : undefined })),
    );
  const states = lines.filter(({ series }) => !isQuantity(series)).slice(0, STATES_MAX);
  return charts.toSpliced(1, 0, ...states.map((line) => [{ ...line, color: undefined }]));
}

/** @param {(Line & { value: SiteValue })[]} lines */
function chartHeading(lines) {
  const [{ value, series }] = lines;
  /** @param {Line & { value: SiteValue }} line */
  const owner = ({ value, color }) =>
    h("a", { href: linkOf(value) }, color && svg("svg", { class: "swatch", color }), deviceName(value));
  const remarks = [
    series.unit && `in ${series.unit}`,
    series.is_counter && `per ${duration(series.step_ms / 1000)}`,
  ].filter(Boolean);
  return [h("span", {}, [seriesName(value), ...remarks].join(" ")), lines.map(owner)];
}

/**
 * @param {SiteValue[]} values
 * @param {Courses} courses
 * @param {Zoom} zoom
 */
function drawTimeline(values, courses, zoom) {
  const charts = stack(values, courses);
  const timeline = $("timeline");
  // The charts keep their focus and pointer as long as their number stays.
  if (charts.length !== timeline.children.length)
    timeline.replaceChildren(...charts.map(() => h("div", {}, h("h3"), h("div"), h("div", { class: "plot" }))));
  const rows = charts.map((lines, at) => {
    const row = timeline.children[at];
    row.classList.toggle("states", !isQuantity(lines[0].series));
    show(row.children[0], chartHeading(lines));
    show(row.children[1], marksKey(lines.map(({ series }) => series)));
    return { target: find(row, ".plot"), lines };
  });
  plotStacked(rows, courses, zoom);
}

/**
 * Returns the upper part of a site's page, and the function that refreshes it.
 * @param {string} gateway
 * @param {URLSearchParams} query
 */
export function sitePart(gateway, query) {
  const path = encodeURIComponent(gateway);
  /** @type {SiteValue[]} */
  let values = [];
  /** @type {Courses | undefined} */
  let day;
  let charted = "";
  let chartsDueAt = 0;
  const time = timeRange(query, (range) => {
    history.replaceState(null, "", `#/gateways/${path}?${params(range)}`);
    again();
  });
  const tiles = h("div", { id: "tiles" });
  const failure = h("div");
  const course = h(
    "section",
    { id: "course", hidden: true },
    h("div", { class: "tools" }, h("h2", {}, "History"), time.controls),
    failure,
    h("div", { id: "timeline", class: "timeline" }),
  );
  onAction(course, { range: time.onButton });
  const drawTiles = () =>
    show(
      tiles,
      values.map((value) => tile(value, day)),
    );

  async function refreshCharts() {
    const wanted = JSON.stringify([values.map(keyOf).sort(), time.range(), tiles.clientWidth]);
    if (wanted === charted && performance.now() < chartsDueAt) return;
    charted = wanted;
    chartsDueAt = Infinity;
    try {
      const asked = time.asked();
      const ofDay = await fetchCourses(values, { from: dayStart(values) });
      const shown = asked.from ? await fetchCourses(values, asked) : ofDay;
      if (wanted !== charted || !course.isConnected) return;
      day = ofDay;
      drawTiles();
      course.hidden = !shown.series.size;
      show(failure);
      if (course.hidden) return;
      time.draw(shown);
      drawTimeline(values, shown, time.zoom);
    } catch (error) {
      course.hidden = false;
      show(failure, notes(`The charts are not up to date: ${error.message}`));
    } finally {
      chartsDueAt = performance.now() + CHARTS_EVERY_MS;
    }
  }

  const head = h("div", { id: "site" });
  const look = async () => {
    const { items, unknown } = await ask(`/v1/sites?gateway=${path}`);
    const site = items.at(0);
    if (!head.isConnected) return;
    if (!site) return show(head, h("h2", {}, nameOf(gateway)));
    values = site.values;
    const isOnTile = (/** @type {Api["OpenAlert"]} */ { device, series }) =>
      values.some((value) => value.alerts[0]?.device === device && value.alerts[0].series === series);
    show(
      head,
      h("div", { class: "heading" }, h("h2", {}, site.name), siteState(site)),
      hint(knowledge(site)),
      findings(
        site,
        site.alerts.filter((alert) => !isOnTile(alert)),
      ),
      unknown && notes(`Alerts may be missing: ${unknown}.`),
    );
    drawTiles();
    // The rest of the page does not wait for the charts.
    refreshCharts();
  };
  return { elements: [head, tiles, course], look };
}
