// The page of a gateway: its health, devices and changes, and what an operator can do to it.

import {
  $,
  ago,
  ask,
  bytes,
  count,
  duration,
  facts,
  h,
  moment,
  number,
  serverNow,
  show,
  state,
  table,
} from "./common.js";
import { askGateway, button, confirm, onAction, showAnswer } from "./actions.js";
import { deviceTable } from "./devices.js";
import { configuration, named, presence, problems } from "./fleet.js";
import { changes } from "./records.js";

/**
 * What can be asked of the gateway, as action: [label, request, function that renders the answer].
 * @type {Record<string, [string, object | string, (text: string) => Child]>}
 */
const QUESTIONS = {
  doctor: [
    "Diagnose",
    "doctor",
    (text) =>
      table("Findings", [["Check"], ["Result"], ["Finding", "wide"]], JSON.parse(text).findings.map(finding), ""),
  ],
  log: [
    "Log",
    { logs: { since_s: 86400 } },
    (text) =>
      h(
        "pre",
        { class: "lines", tabindex: "0" },
        text.trimEnd().split("\n").slice(-300).reverse().join("\n") || "Nothing was logged within a day.",
      ),
  ],
  settings: [
    "Configuration",
    "configuration",
    (text) =>
      table(
        "Configuration",
        [["Key"], ["Value", "wide"], ["Source"]],
        JSON.parse(text).filter((/** @type {string[]} */ [, , source]) => source !== "default"),
        "All keys have their default.",
      ),
  ],
};

/** @param {Finding} f */
const finding = (f) => [
  f.check,
  state({ ok: "ok", warning: "warn" }[f.level] ?? "bad", f.level),
  [f.what, f.remedy && h("div", { class: "soft" }, f.remedy)],
];

/** @type {OpenPage} */
export function gateway(view, [name]) {
  const path = encodeURIComponent(name);
  const questions = h(
    "div",
    { class: "tools" },
    h("h2", {}, "Ask the gateway"),
    Object.entries(QUESTIONS).map(([action, [label]]) => button(action, label)),
  );
  const page = h(
    "div",
    {},
    h("p", {}, h("a", { href: "#/fleet" }, "← Fleet")),
    h("div", { id: "one" }),
    h(
      "section",
      {},
      questions,
      h(
        "div",
        { id: "answer", "aria-live": "polite" },
        h("p", { class: "soft" }, "Each answer crosses the gateway's link, so none is fetched by itself."),
      ),
    ),
    h("div", { id: "rest" }),
  );
  view.append(page);
  /**
   * @param {string} label
   * @param {string} text
   * @param {boolean} danger
   * @param {() => Promise<unknown>} send
   */
  const confirmed = (label, text, danger, send) => () =>
    confirm({ title: `${label} ${name}`, text, label, danger, send: async () => void (await send()) });
  onAction(page, {
    ...Object.fromEntries(
      Object.entries(QUESTIONS).map(([action, [, request, render]]) => [
        action,
        () => showAnswer($("answer"), () => askGateway(name, request).then(render)),
      ]),
    ),
    approve: confirmed("Approve", "It gets credentials, and the configuration of its groups.", false, () =>
      ask(`/v1/gateways/${path}/approve`, {}),
    ),
    restart: confirmed(
      "Restart",
      "The program starts again. Devices must wait a moment, and no event is lost.",
      false,
      () => askGateway(name, "restart"),
    ),
    revoke: confirmed(
      "Revoke",
      "It is locked out at once, and its key never works again. This cannot be undone.",
      true,
      () => ask(`/v1/gateways/${path}/revoke`, {}),
    ),
  });
  const look = async () => {
    /** @type {Api["Gateway"]} */
    const n = await ask(`/v1/gateways/${path}`).catch(
      /** @type {(error: Failure) => null} */ (error) => {
        if (error.status !== 404) throw error;
        return null;
      },
    );
    const [audit, past, devices] = await Promise.all([
      ask(`/v1/audit?gateway=${path}`),
      ask(`/v1/rollout-log?gateway=${path}&limit=10`),
      ask(`/v1/devices?gateway=${path}`).catch((/** @type {Error} */ error) => error),
    ]);
    if (!page.isConnected) return;
    const streams = audit.streams.map((s) => [
      s.lane,
      number(s.delivered),
      s.missing ? state("bad", number(s.missing)) : state("ok", "none"),
      number(s.duplicates_removed),
      moment(s.last_at, serverNow),
      number(s.waiting),
    ]);
    const more =
      !(devices instanceof Error) &&
      devices.total > devices.page &&
      h("a", { href: `#/devices?name=${path}` }, `All ${number(devices.total)} devices`);
    show(
      $("one"),
      n
        ? about(n)
        : h("section", {}, h("h2", {}, name), state("off", "never seen"), ": this gateway has not sent a report."),
    );
    show(
      $("rest"),
      h(
        "section",
        {},
        h("h2", {}, "Devices"),
        devices instanceof Error ? devices.message : deviceTable(devices, "No device has sent anything yet.", false),
        more,
      ),
      n?.models && modelsOf(n),
      h(
        "section",
        {},
        h("h2", {}, "Received events"),
        table(
          "Streams",
          [["Lane"], ["Stored", "num"], ["Missing"], ["Duplicates", "num"], ["Last event"], ["Waiting", "num"]],
          streams,
          "No events yet.",
        ),
      ),
      past.assignments.length > 0 &&
        h(
          "section",
          {},
          h("h2", {}, "Assignments"),
          table(
            "Assignments",
            [["Number"], ["Time"], ["Document"], ["Rollout"], ["Result", "wide"]],
            past.assignments.map(assignment),
            "",
          ),
        ),
      past.lines.length > 0 && h("section", {}, h("h2", {}, "Changes"), changes(past.lines)),
    );
  };
  return { look };
}

/** @param {Api["Gateway"]} gateway */
function figures({ health: x, uptime_s, lanes, clock_offset_ms: offset }) {
  /**
   * @param {string} name
   * @param {Child} value
   * @param {Child} [small]
   */
  const item = (name, value, small) => h("div", {}, h("dt", {}, name), h("dd", {}, value, h("small", {}, small)));
  /** @param {"events" | "bytes"} key */
  const sum = (key) => lanes.reduce((all, lane) => all + lane[key], 0);
  return h(
    "dl",
    { class: "numbers" },
    item("Events waiting", number(sum("events")), `${bytes(sum("bytes"))} on its disk`),
    item(
      "Link usage",
      bytes(x.link_bytes),
      uptime_s >= 3600
        ? `since its start; ${bytes((x.link_bytes / uptime_s) * 30 * 86400)} a month`
        : "since its start",
    ),
    item("Free disk", bytes(x.free_bytes), x.flash_bytes_per_day && `${bytes(x.flash_bytes_per_day)} written a day`),
    item("Uptime", duration(uptime_s), count(x.restarts, "restart")),
    item(
      "Clock",
      offset === null
        ? "not set"
        : Math.abs(offset) < 2000
          ? "right"
          : `${duration(Math.abs(offset) / 1000)} ${offset > 0 ? "ahead" : "behind"}`,
    ),
  );
}

/** @param {Api["Gateway"]} n */
function actions(n) {
  const canApprove = n.standing === "pending" || n.claimed_by;
  return [
    canApprove && button("approve", "Approve…"),
    n.present && button("restart", "Restart…"),
    n.standing !== "revoked" && button("revoke", "Revoke…", { class: "danger" }),
  ];
}

/** @param {Api["AssignmentChange"]} a */
function assignment(a) {
  const kind = { success: "ok", failure: "bad" }[a.outcome] ?? "off";
  const outcome = a.outcome ? [state(kind, a.outcome), a.reason ? `: ${a.reason}` : ""] : state("busy", "pending");
  return [
    String(a.number),
    moment(a.at, serverNow),
    named(a.document),
    a.rollout ? h("a", { href: `#/rollouts/${encodeURIComponent(a.rollout)}` }, a.rollout) : "–",
    outcome,
  ];
}

/** @param {Api["Gateway"]} n */
function about(n) {
  return h(
    "section",
    {},
    h("div", { class: "tools" }, h("h2", {}, n.gateway), actions(n)),
    n.health && figures(n),
    facts(
      [
        "State",
        [
          presence(n),
          n.last_seen_at ? [", last seen ", ago(n.last_seen_at, serverNow)] : "",
          n.heartbeat_interval_s ? `; reports at least every ${duration(n.heartbeat_interval_s)}` : "",
        ],
      ],
      n.problems.length > 0 && ["Problems", problems(n, true)],
      n.health?.link_error && ["Last link error", n.health.link_error],
      ["Software", n.software ? `version ${n.software}` : "unknown"],
      ["Groups", n.groups.join(", ") || "none"],
      Object.keys(n.labels).length > 0 && [
        "Labels",
        Object.entries(n.labels)
          .map(([name, value]) => `${name}=${value}`)
          .join(", "),
      ],
      (n.machines.length > 1 || n.machines[0]?.new_name) && [
        "Machines",
        n.machines.map((m, at) =>
          h(
            "div",
            {},
            h("span", { class: "id" }, m.hardware),
            m.new_name
              ? ` becomes ${m.new_name}`
              : at
                ? ` is a clone. Run: tidegate gateways approve ${n.gateway} --machine ${m.hardware} --as NEW`
                : "",
          ),
        ),
      ],
      ["Configuration", configuration(n)],
      n.rollout && ["Rollout", h("a", { href: `#/rollouts/${encodeURIComponent(n.rollout)}` }, n.rollout)],
      n.key && ["Key", h("span", { class: "id" }, n.key)],
      n.key_conflict && [
        "Key conflict",
        [
          state("bad", "reports signed with a different key"),
          `: ${n.key_conflict.key}, ${count(n.key_conflict.reports, "report")}. If the gateway's disk was replaced, run: tidegate gateways replace ${n.gateway}`,
        ],
      ],
    ),
  );
}

/** @param {Api["Gateway"]} n */
function modelsOf(n) {
  const { assigned, present, reported } = n.models;
  const names = [...new Set([...assigned, ...present, ...reported].map((m) => m.name))].sort();
  /** @param {string} name */
  const row = (name) => {
    const is = present.find((m) => m.name === name);
    const wanted = assigned.filter((m) => m.name === name).map((m) => `version ${m.version} (${m.mode})`);
    const last = reported.filter((m) => m.name === name).at(-1);
    const bad = ["reverted", "refused"].includes(last?.outcome);
    return [
      name,
      is?.version ? `version ${is.version}` : "none",
      wanted.join(", ") || "–",
      last
        ? [state(bad ? "bad" : "ok", `${last.outcome} ${last.version}`), last.reason ? `: ${last.reason}` : ""]
        : "–",
    ];
  };
  return h(
    "section",
    {},
    h("h2", {}, "Models"),
    table("Models", [["Model"], ["Active"], ["Assigned"], ["Last result", "wide"]], names.map(row), "No models."),
  );
}
