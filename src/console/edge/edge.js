// The gateway's status page. Renders /v1/status, /v1/status/history and /v1/devices in order of importance:
// problems, backlog, devices.

import {
  $,
  Freshness,
  ago,
  ask,
  bytes,
  count,
  duration,
  facts,
  h,
  moment,
  number,
  rate,
  repeat,
  serverNow,
  show,
  state,
  table,
  token,
} from "./common.js";
import { chart } from "./chart.js";

const EVERY_MS = 5000;

/** Warn if the clocks of the gateway and the browser differ by more than this. */
const CLOCK_OFF_S = 120;

/** @type {Record<string, [kind: string, word: string]>} */
const LINK = {
  up: ["ok", "connected"],
  connecting: ["busy", "connecting"],
  down: ["bad", "disconnected"],
  off: ["off", "not configured"],
  held: ["warn", "paused"],
};

/**
 * Treats a link that is reconnecting after an error as down.
 * @param {Api["LinkStatus"]} l
 */
const linkOf = (l) => (l.state === "connecting" && l.last_error ? "down" : l.state);
/** @param {Api["LinkStatus"]} l */
const link = (l) => state(...(LINK[linkOf(l)] ?? ["off", l.state]));

/** Sorts press-2 before press-10. */
const names = new Intl.Collator("en", { numeric: true });

const fresh = new Freshness();
let ring = 0;
/** @type {Api["History"]} */
let history = null;

/**
 * Returns when a lane was last connected. Uses the history, because the link's own timestamp resets on each attempt.
 * @param {Api["LaneStatus"]} lane
 */
function upUntil(lane) {
  const points = history?.rings.flatMap((one) => one.lanes[lane.name] ?? []).filter(([, , , , isUp]) => isUp);
  return points?.length ? serverNow - 1000 * Math.min(...points.map(([secondsAgo]) => secondsAgo)) : null;
}

/**
 * Lists the current problems, most severe first, as [kind, headline, ...details].
 * @param {Status} s
 */
function troubles(s) {
  /** @type {Trouble[]} */
  const found = [];
  /** @param {...Child} words */
  const bad = (...words) => found.push(["bad", ...words]);
  /** @param {...Child} words */
  const warn = (...words) => found.push(["warn", ...words]);
  if (!s.ready) bad("The gateway is starting");
  for (const { code, severity, summary, detail } of s.problems) {
    const since = code === "uplink-down" ? downSince(s.lanes.filter((lane) => linkOf(lane.link) === "down")) : "";
    (severity === "error" ? bad : warn)(summary, since, detail ? `: ${detail}` : "");
  }
  const d = s.downlink;
  if (d.open && linkOf(d.link) === "down") {
    const why = s.lanes.some((lane) => linkOf(lane.link) === "down" && lane.link.last_error === d.link.last_error)
      ? ""
      : d.link.last_error;
    warn(
      "The control link is down",
      ": the gateway cannot receive configuration, models or commands",
      why && `: ${why}`,
    );
  }
  if (d.refused) warn("The last update from the cloud was rejected", `: ${d.refused.detail || d.refused.reason}`);
  if (["reverted", "refused", "fallback"].includes(d.last?.outcome))
    warn(`Configuration ${d.last.number} was ${d.last.outcome}`, `: ${d.last.detail || d.last.reason}`);
  const off = (serverNow - Date.now()) / 1000;
  if (Math.abs(off) > CLOCK_OFF_S)
    warn(
      "The clocks differ",
      `: the gateway's clock is ${duration(Math.abs(off))} ${off < 0 ? "behind" : "ahead of"} this device's.`,
    );
  return found.sort(([a], [b]) => (a === b ? 0 : a === "bad" ? -1 : 1));
}

/** @param {Api["LaneStatus"][]} lanes */
function downSince(lanes) {
  const until = Math.max(0, ...lanes.map(upUntil));
  return until
    ? [" since ", moment(until, serverNow)]
    : history.uptime_seconds > 86400
      ? " for more than a day"
      : " since the gateway started";
}

/** @param {Trouble[]} found */
function tell(found) {
  /** @param {Trouble} trouble */
  const item = ([kind, headline, ...more]) => h("li", { class: kind }, state(kind, headline), more);
  show($("troubles"), h("ul", { class: "troubles" }, found.map(item)));
}

/**
 * @param {Api["LaneStatus"][]} lanes
 * @param {(lane: Api["LaneStatus"]) => number} of
 */
const sum = (lanes, of) => lanes.reduce((all, lane) => all + of(lane), 0);

/**
 * Returns the events per second in and out over the last points, or null if there are too few.
 * @param {number[][]} points
 */
function rates(points) {
  const [first, last] = [points.at(-7) ?? points[0], points.at(-1)];
  if (!first || first === last) return null;
  return ratesBetween(first, last);
}

/**
 * @param {number[]} earlier
 * @param {number[]} later
 */
function ratesBetween([earlierAgo, acceptedBefore, confirmedBefore], [laterAgo, accepted, confirmed]) {
  const seconds = earlierAgo - laterAgo;
  return {
    accepted: Math.max(0, accepted - acceptedBefore) / seconds,
    confirmed: Math.max(0, confirmed - confirmedBefore) / seconds,
    seconds,
  };
}

/** @param {Status} s */
function numbers(s) {
  const waits = sum(s.lanes, (l) => l.backlog_events);
  const oldest = Math.max(...s.lanes.map((l) => l.oldest_age_seconds ?? -1));
  const now = history && rates(together(history.rings[0].lanes));
  const states = s.lanes.map((lane) => linkOf(lane.link));
  const linked = states.filter((one) => one === "up").length;
  // Drain time of the slowest lane; null if a backlog is not shrinking or there is no estimate yet.
  const busy = s.lanes.filter((l) => l.backlog_events);
  const gone = busy.every((l) => l.drained_in_seconds !== undefined)
    ? Math.max(...busy.map((l) => l.drained_in_seconds))
    : null;
  /** @type {Api["LinkState"][]} */
  const worstFirst = ["down", "held", "connecting", "off", "up"];
  const worst = worstFirst.find((one) => states.includes(one));
  const since = linked === s.lanes.length && Math.max(...s.lanes.map((l) => l.link.since_ms));
  /**
   * @param {string} name
   * @param {Child} value
   * @param {Child} small
   */
  const item = (name, value, small) => h("div", {}, h("dt", {}, name), h("dd", {}, value, h("small", {}, small)));
  show(
    $("numbers"),
    item("Uplink", state(...LINK[worst]), [
      worst === "off" ? "events stay on disk" : `${linked} of ${count(s.lanes.length, "lane")}`,
      since ? [", since ", moment(since, serverNow)] : "",
    ]),
    item(
      "Waiting",
      number(waits),
      waits
        ? `${bytes(sum(s.lanes, (l) => l.backlog_bytes))}, up to ${duration(oldest)} old${gone === null ? "" : `; drains in ${duration(gone)}`}`
        : "all delivered",
    ),
    item(
      "In",
      now ? `${rate(now.accepted)}/s` : "–",
      now ? `events, average over ${now.seconds} s` : "not measured yet",
    ),
    item("Out", now ? `${rate(now.confirmed)}/s` : "–", now ? "confirmed by the broker" : "not measured yet"),
    item("On disk", bytes(sum(s.lanes, (l) => l.disk_bytes)), "used by the outbox"),
  );
}

/**
 * Sums the points of all lanes: [seconds ago, accepted, confirmed, bytes, lanes up, lanes].
 * @param {Api["HistorySeries"]["lanes"]} lanes
 */
function together(lanes) {
  /** @type {Map<number, number[]>} */
  const all = new Map();
  for (const points of Object.values(lanes)) {
    for (const [at, accepted, confirmed, size, up] of points) {
      const sums = all.get(at) ?? [at, 0, 0, 0, 0, 0];
      [accepted, confirmed, size, up, 1].forEach((n, i) => (sums[i + 1] += n));
      all.set(at, sums);
    }
  }
  return [...all.values()].sort(([oneAgo], [otherAgo]) => otherAgo - oneAgo);
}

function charts() {
  if (!history) return;
  const { step_seconds: step, lanes } = history.rings[ring];
  // Shorten the time axis after a start, so that the data fills the chart.
  const span = Math.min(step * (ring ? 720 : 180), Math.max(60, history.uptime_seconds));
  const points = together(lanes);
  /** @type {number[][]} */
  const down = [];
  points.forEach(([secondsAgo, , , , lanesUp, laneCount], n) => {
    if (lanesUp === laneCount) return;
    const [end] = points[n + 1] ?? [0];
    const [lastStart, lastEnd] = down.at(-1) ?? [];
    if (lastEnd === secondsAgo) down[down.length - 1] = [lastStart, end];
    else down.push([secondsAgo, end]);
  });
  const isYoung = history.uptime_seconds <= span;
  const none = "no data yet";
  /** @param {string} kind */
  const key = (kind) => h("i", { class: `k-${kind}` });
  chart($("backlog"), {
    label: "Events waiting for the broker",
    span,
    isYoung,
    rows: points.map(([secondsAgo, accepted, confirmed]) => [secondsAgo, accepted - confirmed]),
    series: ["area"],
    down,
    none,
    legend: () => [key("area"), "events waiting", key("down"), "lane disconnected"],
    words: ([, events]) => count(events, "event") + " waiting",
  });
  const flow = points.slice(1).map((point, n) => {
    const [secondsAgo] = point;
    const { accepted, confirmed } = ratesBetween(points[n], point);
    return [secondsAgo, accepted, confirmed];
  });
  chart($("flow"), {
    label: "Events per second, in and out",
    span,
    isYoung,
    rows: flow,
    series: ["edge", "out"],
    down,
    none,
    legend: () => [key("in"), "events/s from devices", key("out"), "events/s to the broker"],
    words: ([, accepted, confirmed]) => `${rate(accepted)}/s in, ${rate(confirmed)}/s out`,
  });
}

/** @param {Status} s */
function lanes(s) {
  /** @param {Api["LaneStatus"]} l */
  const row = (l) => {
    const now = history && rates(history.rings[0].lanes[l.name] ?? []);
    const error = l.link.last_error && [
      l.link.last_error,
      h("span", { class: "soft" }, " (", ago(l.link.last_error_ms, serverNow), ")"),
    ];
    return {
      key: l.name,
      cells: [
        l.name,
        [
          link(l.link),
          l.link.state === "up" && h("div", { class: "soft" }, "since ", moment(l.link.since_ms, serverNow)),
        ],
        number(l.backlog_events),
        l.oldest_age_seconds === undefined ? "–" : `up to ${duration(l.oldest_age_seconds)}`,
        l.drained_in_seconds === undefined || !l.backlog_events ? "–" : `in ${duration(l.drained_in_seconds)}`,
        now ? `${rate(now.accepted)}/s` : "–",
        now ? `${rate(now.confirmed)}/s` : "–",
        number(l.last_seq),
        error ?? "none since startup",
      ],
    };
  };
  const columns = [
    ["Lane"],
    ["Link"],
    ["Waiting", "num"],
    ["Age", "num"],
    ["Drains", "num"],
    ["In", "num"],
    ["Out", "num"],
    ["Total accepted", "num"],
    ["Last error", "wide"],
  ];
  show($("lanes"), table("Lanes", columns, s.lanes.map(row), "No lanes."));
}

/**
 * @param {Api["DeviceList"]} d
 * @param {string} part
 */
function devices(d, part) {
  /** @param {Api["Device"]} device */
  const row = (device) => {
    const heard =
      device.seconds_ago === null
        ? "none since startup"
        : device.seconds_ago < 2
          ? "just now"
          : `${duration(device.seconds_ago)} ago`;
    const mqtt = device.mqtt && [
      device.mqtt.connected ? "connected" : "offline",
      device.mqtt.queued ? `, ${count(device.mqtt.queued, "message")} waiting` : "",
    ];
    const listed = device.disabled ? state("bad", "disabled") : (device.role ?? "not listed");
    return { key: device.name, cells: [device.name, heard, number(device.events), mqtt ?? "–", listed] };
  };
  // Sort by name. Sorting by last event would constantly reorder the rows.
  const sorted = [...d.devices].sort((a, b) => names.compare(a.name, b.name));
  const columns = [["Device"], ["Last event"], ["Events since startup", "num"], ["MQTT session"], ["Devices file"]];
  const none = part ? "No devices match the filter." : "No devices seen since startup.";
  const more = d.left_out
    ? `${count(d.left_out, "more device")} not shown: search by name.`
    : d.forgotten
      ? "The device list is full. The least recently seen devices are not shown."
      : "";
  show($("devices"), table("Devices", columns, sorted.map(row), none), more && h("p", { class: "soft" }, more));
}

/** @param {Configuration} c */
const configuration = (c) =>
  c.sha256
    ? [`version ${c.version ?? "unknown"}, assignment ${c.number} `, h("span", { class: "id" }, c.sha256.slice(0, 12))]
    : "local configuration";

/** @param {ModelStatus} m */
function model(m) {
  const f = m.fetching;
  const run = m.scores?.active;
  return {
    key: m.name,
    cells: [
      m.name,
      m.version ? `version ${m.version}` : "none",
      m.shadow ? `version ${m.shadow}` : "–",
      f
        ? `version ${f.version}: ${f.of_bytes ? `${Math.floor((100 * f.bytes) / f.of_bytes)} % of ${bytes(f.of_bytes)}` : "starting"}`
        : "–",
      run ? `${count(run.scored, "event")}, ${count(run.alarms, "alarm")}, ${number(run.failed)} failed` : "–",
    ],
  };
}

/** @param {Downlink} d */
function pushed(d) {
  const trial = d.trial && [
    state("busy", d.trial.stage === "waiting" ? "waiting for the next trial" : "on trial"),
    " ",
    configuration(d.trial),
    d.trial.seconds_left === undefined ? "" : `, ${duration(d.trial.seconds_left)} left in the trial`,
    d.trial.last_failure ? `. Last failure: ${d.trial.last_failure}` : "",
  ];
  const last = d.last && [
    `assignment ${d.last.number} was ${d.last.outcome}`,
    d.last.detail ? `: ${d.last.detail}` : "",
  ];
  show(
    $("pushed"),
    facts(
      ["Active", configuration(d.committed)],
      ["On trial", trial ?? "none"],
      ["Last result", last ?? "none yet"],
      [
        "Control link",
        d.local_only
          ? "disabled: started with --ignore-pushed"
          : d.open
            ? [link(d.link), " for configuration, models and commands"]
            : "disabled: this gateway has not joined a fleet",
      ],
      d.models_wait_for && ["Models are waiting for", d.models_wait_for],
    ),
    d.models?.length
      ? [
          h("h3", {}, "Models"),
          table("Models", [["Model"], ["Active"], ["Shadow"], ["Downloading"], ["Scored"]], d.models.map(model), ""),
        ]
      : null,
  );
}

/** @param {Status} s */
function more(s) {
  const m = s.mqtt;
  const c = s.commands;
  /** @param {[string, Api["BridgeStatus"]]} entry */
  const bridge = ([name, b]) => [
    `Bridge ${name}`,
    [
      b.connected ? state("ok", "connected") : state("bad", "not connected"),
      ` ${count(b.messages, "message")} received`,
    ],
  ];
  const polled = Object.values(s.modbus ?? {});
  const answering = polled.filter((device) => device.answering).length;
  /** @param {Api["CertificateStatus"]} one */
  const certificate = (one) => [
    "Certificate",
    [one.days_left < 0 ? state("bad", "expired") : `expires in ${count(one.days_left, "day")}`, ": ", one.file],
  ];
  show(
    $("more"),
    facts(
      m && [
        "MQTT",
        `${count(m.connections, "connection")}, ${count(m.sessions, "session")}, ${count(m.queued, "message")} waiting, ${number(m.retained)} retained`,
      ],
      [
        "Commands",
        `${number(c.waiting)} waiting for ${count(c.devices, "device")}, ${count(c.configs, "configuration")}`,
      ],
      [
        "Authentication",
        s.identity.mode === "open"
          ? 'not required (identity.mode = "open")'
          : `required; ${count(s.identity.devices, "device")} in the devices file`,
      ],
      ...Object.entries(s.bridges ?? {}).map(bridge),
      polled.length
        ? [
            "Modbus",
            state(
              answering === polled.length ? "ok" : "bad",
              `${answering} of ${count(polled.length, "device")} answering`,
            ),
          ]
        : null,
      ...(s.tls?.certificates ?? []).map(certificate),
      [
        "Process",
        [
          `version ${s.version}, up for ${duration(s.uptime_seconds)}; outbox `,
          h("span", { class: "id" }, s.incarnation),
        ],
      ],
    ),
  );
}

async function look() {
  const part = $("device").value.trim();
  try {
    const [s, past, d] = await Promise.all([
      /** @type {Promise<Status>} */ (ask("/v1/status")),
      ask("/v1/status/history"),
      ask(`/v1/devices?name=${encodeURIComponent(part)}`),
    ]);
    history = past;
    document.title = `${s.gateway} – Tidegate`;
    show($("name"), s.gateway, h("small", {}, "Tidegate gateway"));
    const found = troubles(s);
    tell(found.length ? found : [["ok", "No known problems"]]);
    numbers(s);
    charts();
    lanes(s);
    if (part === $("device").value.trim()) devices(d, part);
    pushed(s.downlink);
    more(s);
    fresh.good();
  } catch (error) {
    fresh.bad(error);
    if (error.status === 401 || error.status === 403) {
      tell([
        [
          "bad",
          token.get() ? "The token was rejected" : "An operator token is required to view this gateway",
          `: ${error.message}. Enter a token with the “Token…” button.`,
        ],
      ]);
    } else if (error.status || !history) {
      tell([["bad", "No data", `: ${error.message}`]]);
    } else {
      tell([["bad", "The gateway is not responding", ". The data below is from its last response."]]);
    }
  }
}

const again = repeat(() => EVERY_MS, look);
tokens(again);
$("device").addEventListener("input", again);
addEventListener("resize", charts);
for (const button of /** @type {NodeListOf<HTMLElement>} */ (document.querySelectorAll("[data-ring]"))) {
  button.addEventListener("click", () => {
    ring = Number(button.dataset.ring);
    for (const one of document.querySelectorAll("[data-ring]"))
      one.setAttribute("aria-pressed", String(one === button));
    charts();
  });
}

/**
 * Wires up the #token button and the #token-form dialog. Calls `changed` when the token changes.
 * @param {() => void} changed
 */
function tokens(changed) {
  const [dialog, input] = [$("token-form"), $("token-text")];
  const label = () => ($("token").textContent = token.get() ? "Token: set" : "Token…");
  /** @param {string} text */
  const keep = (text) => {
    token.set(text);
    dialog.close();
    label();
    changed();
  };
  $("token").addEventListener("click", () => {
    input.value = "";
    dialog.showModal();
  });
  dialog.querySelector("form").addEventListener("submit", (event) => {
    event.preventDefault();
    keep(input.value.trim());
  });
  $("token-forget").addEventListener("click", () => keep(""));
  $("token-cancel").addEventListener("click", () => dialog.close());
  label();
}
