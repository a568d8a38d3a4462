// The page of a site. Its values come first, then its devices, and last the care of its gateway.

import {
  $,
  ago,
  ask,
  bytes,
  count,
  duration,
  facts,
  figure,
  h,
  hint,
  dateAndTime,
  moment,
  number,
  rawEvents,
  section,
  serverNow,
  show,
  state,
  table,
} from "./common.js";
import {
  FOR_ADMINS,
  FOR_OPERATORS,
  askGateway,
  button,
  confirm,
  labelText,
  link,
  nameOf,
  onAction,
  showAnswer,
} from "./actions.js";
import { deviceTable } from "./device-list.js";
import { missingEvents } from "./audit.js";
import { configuration, datedNumber, named, presence, problems } from "./fleet.js";
import { nameGateway } from "./naming.js";
import { sitePart } from "./site.js";
import { stepTable } from "./changes.js";
import { LISTEN_S, trafficView } from "./traffic.js";

/**
 * What can be asked of the gateway, as action: [label, request, function that renders the answer].
 * @type {Record<string, [string, object | string, (text: string, gateway: string) => Child]>}
 */
const QUESTIONS = {
  doctor: [
    "Diagnose",
    "doctor",
    (text) =>
      table("Findings", [["Check"], ["Result"], ["Finding", "wide"]], JSON.parse(text).findings.map(finding), ""),
  ],
  listen: ["Listen", { listen: { seconds: LISTEN_S } }, (text, gateway) => trafficView(JSON.parse(text), gateway)],
  log: [
    "Log",
    { logs: { since_s: 86400 } },
    (text) =>
      h(
        "pre",
        { class: "lines", tabindex: "0" },
        text.trimEnd().split("\n").slice(-300).reverse().map(logLine).join("\n") || "Nothing was logged within a day.",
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

/**
 * Shows the first field of a log's line, which is its time, in the page's time zone.
 * @param {string} line
 */
function logLine(line) {
  const [time, ...rest] = line.split(" ");
  return time.endsWith("Z") && Date.parse(time) ? [dateAndTime(time), ...rest].join(" ") : line;
}

/** An answer stays on the page, which is live otherwise. */
const answerTime = () => hint("The gateway answered on ", dateAndTime(serverNow), ".");

/** @param {Finding} found */
const finding = (found) => [
  found.check,
  state({ ok: "ok", warning: "warn" }[found.level] ?? "bad", found.level),
  [found.what, found.remedy && h("div", { class: "soft" }, found.remedy)],
];

/** @type {OpenPage} */
export function gateway(view, [name], query) {
  const path = encodeURIComponent(name);
  const site = sitePart(name, query);
  const questions = h(
    "div",
    { class: "tools" },
    h("h2", {}, "Ask the gateway"),
    Object.entries(QUESTIONS).map(([action, [label]]) => button(action, label)),
  );
  const page = h(
    "div",
    {},
    site.elements,
    h("div", { id: "site-devices" }),
    h("div", { id: "one" }),
    h(
      "section",
      FOR_OPERATORS,
      questions,
      h(
        "div",
        { id: "answer", "aria-live": "polite" },
        hint("Each answer crosses the gateway's link, so none is fetched by itself."),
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
    confirm({ title: `${label} ${nameOf(name)}`, text, label, danger, send: async () => void (await send()) });
  onAction(page, {
    ...Object.fromEntries(
      Object.entries(QUESTIONS).map(([action, [, request, render]]) => [
        action,
        () =>
          showAnswer($("answer"), () => askGateway(name, request).then((text) => [answerTime(), render(text, name)])),
      ]),
    ),
    names: () => nameGateway(name),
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
    await site.look();
    const gateway = await ask(`/v1/gateways/${path}`).catch(
      /** @type {(error: Failure) => null} */ (error) => {
        if (error.status !== 404) throw error;
        return null;
      },
    );
    const [audit, past, devices] = await Promise.all([
      ask(`/v1/audit?gateway=${path}`),
      ask(`/v1/rollout-log?gateway=${path}&limit=10`),
      ask(`/v1/devices?gateway=${path}&sort=state`).catch((/** @type {Error} */ error) => error),
    ]);
    if (!page.isConnected) return;
    const streams = audit.streams
      .filter((stream) => stream.lane !== "_raw")
      .map((stream) => [
        stream.lane,
        number(stream.delivered),
        missingEvents(stream),
        number(stream.duplicates_removed),
        moment(stream.last_at),
        datedNumber(stream.backlog),
      ]);
    const more =
      !(devices instanceof Error) &&
      devices.total > devices.page &&
      h("a", { href: `#/devices?name=${path}` }, `All ${number(devices.total)} devices`);
    show(
      $("one"),
      gateway
        ? about(gateway)
        : section(name, state("off", "not in the fleet"), ": this gateway was removed, or has not joined."),
    );
    show(
      $("site-devices"),
      section(
        "Devices",
        devices instanceof Error
          ? devices.message
          : deviceTable(devices, "No device has sent anything yet.", { isOfOneGateway: true }),
        more,
      ),
    );
    show(
      $("rest"),
      gateway?.models && modelsOf(gateway.models, gateway),
      section(
        "Received events",
        table(
          "Streams",
          [["Lane"], ["Stored", "num"], ["Missing"], ["Duplicates", "num"], ["Last event"], ["Waiting", "num"]],
          streams,
          "No events yet.",
        ),
      ),
      past.assignments.length > 0 &&
        section(
          "Assignments",
          table(
            "Assignments",
            [["Number"], ["Time"], ["Document"], ["Rollout"], ["Result", "wide"]],
            past.assignments.map((change) => assignment(change, past.assignments)),
            "",
          ),
        ),
      past.lines.length > 0 && section("Changes", stepTable(past.lines)),
    );
  };
  return { look };
}

/** @param {Gateway} _ */
const asOf = ({ heartbeat_at: at }) => (at ? ["from its report ", ago(at)] : "from no known report");

/** @param {Gateway["link_usage"]} usage */
function linkUsage(usage) {
  if (!usage) return figure("Link usage", "unknown");
  const time = duration(usage.observed_s);
  if (usage.bytes_per_month === null) return figure("Link usage", bytes(usage.bytes), `in its first ${time}`);
  return figure("Link usage", bytes(usage.bytes_per_month), `a month, from ${bytes(usage.bytes)} in ${time}`);
}

/**
 * @param {Gateway} gateway
 * @param {Api["GatewayHealth"]} health
 */
function figures({ link_usage, uptime_s, lanes, clock_offset_ms: offset }, health) {
  /** @param {"events" | "bytes"} key */
  const sum = (key) => lanes.reduce((all, lane) => all + lane[key], 0);
  return h(
    "dl",
    { class: "numbers" },
    figure("Events waiting", number(sum("events")), `${bytes(sum("bytes"))} on its disk`),
    linkUsage(link_usage),
    figure(
      "Free disk",
      bytes(health.free_bytes),
      health.flash_bytes_per_day && `${bytes(health.flash_bytes_per_day)} written a day`,
    ),
    figure("Uptime", duration(uptime_s ?? 0), count(health.restarts, "restart")),
    figure(
      "Clock",
      offset === null
        ? "unknown"
        : Math.abs(offset) < 2000
          ? "right"
          : `${duration(Math.abs(offset) / 1000)} ${offset > 0 ? "ahead" : "behind"}`,
    ),
  );
}

/** @param {Gateway} gateway */
function actions(gateway) {
  const canApprove = gateway.standing === "pending" || gateway.claimed_by;
  return [
    canApprove && button("approve", "Approve…", FOR_ADMINS),
    gateway.standing === "joined" && button("names", "Rename…", FOR_OPERATORS),
    gateway.present && button("restart", "Restart…", FOR_OPERATORS),
    gateway.standing !== "revoked" && button("revoke", "Revoke…", { ...FOR_ADMINS, class: "danger" }),
  ];
}

/**
 * @param {Api["AssignmentChange"]} change
 * @param {Api["AssignmentChange"][]} all
 */
function assignment(change, all) {
  const isSuperseded = all.some((other) => other.number > change.number);
  const kind = change.outcome === "success" ? "ok" : change.outcome === "failure" ? "bad" : "off";
  const outcome = change.outcome
    ? [state(kind, change.outcome), change.reason ? `: ${change.reason}` : ""]
    : isSuperseded
      ? state("off", "superseded without a result")
      : state("busy", "pending");
  return [
    String(change.number),
    moment(change.at),
    named(change.document),
    change.rollout ? link("rollouts", change.rollout) : "–",
    outcome,
  ];
}

/** @param {Gateway} gateway */
function about(gateway) {
  const { gateway: id, name, labels, machines, rollout, key_conflict: conflict } = gateway;
  return h(
    "section",
    {},
    h("div", { class: "tools" }, h("h2", {}, "Gateway"), actions(gateway)),
    gateway.present &&
      gateway.health && [figures(gateway, gateway.health), hint("These figures are ", asOf(gateway), ".")],
    facts(
      [
        "State",
        [
          presence(gateway),
          gateway.last_seen_at ? [", last seen ", ago(gateway.last_seen_at)] : "",
          gateway.heartbeat_interval_s ? `; reports at least every ${duration(gateway.heartbeat_interval_s)}` : "",
        ],
      ],
      problems(gateway).length > 0 && ["Problems", problems(gateway, true)],
      gateway.health?.raw && ["Raw events", [rawEvents(gateway.health.raw), ", ", asOf(gateway)]],
      name !== id && ["ID", h("span", { class: "id" }, id)],
      ["Software", gateway.software ? `version ${gateway.software}` : "unknown"],
      ["Groups", gateway.groups.join(", ") || "none"],
      labelText(labels) && ["Labels", labelText(labels)],
      (machines.length > 1 || machines[0]?.new_id) && [
        "Machines",
        machines.map((machine, at) =>
          h(
            "div",
            {},
            h("span", { class: "id" }, machine.hardware),
            machine.new_id
              ? ` becomes ${machine.new_id}`
              : at
                ? ` is a clone. Run: tidegate gateways approve ${id} --machine ${machine.hardware} --as NEW`
                : "",
          ),
        ),
      ],
      ["Configuration", configuration(gateway, true)],
      rollout && ["Rollout", link("rollouts", rollout)],
      gateway.key && ["Key", h("span", { class: "id" }, gateway.key)],
      conflict && [
        "Key conflict",
        [
          state("bad", "reports signed with a different key"),
          `: ${conflict.key}, ${count(conflict.reports, "report")}. `,
          `If the gateway's disk was replaced, run: tidegate gateways replace ${id}`,
        ],
      ],
    ),
  );
}

/**
 * @param {Api["GatewayModels"]} _
 * @param {Gateway} gateway
 */
function modelsOf({ assigned, present, reported }, gateway) {
  const names = [...new Set([...assigned, ...present, ...reported].map((model) => model.name))].sort();
  /** @param {string} name */
  const row = (name) => {
    const is = present.find((model) => model.name === name);
    const wanted = assigned
      .filter((model) => model.name === name)
      .map((model) => `version ${model.version} (${model.mode})`);
    const last = reported.filter((model) => model.name === name).at(-1);
    const bad = ["reverted", "refused"].includes(last?.outcome ?? "");
    return [
      name,
      gateway.heartbeat_at
        ? [is?.version ? `version ${is.version}` : "none", h("div", { class: "soft" }, asOf(gateway))]
        : "unknown",
      wanted.join(", ") || "–",
      last
        ? [
            state(bad ? "bad" : "ok", `${last.outcome} ${last.version}`),
            " ",
            ago(last.at),
            last.reason ? `: ${last.reason}` : "",
          ]
        : "–",
    ];
  };
  return section(
    "Models",
    table("Models", [["Model"], ["Active"], ["Assigned"], ["Last result", "wide"]], names.map(row), "No models."),
  );
}
