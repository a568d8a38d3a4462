// Alerts with their silences.

import { ago, ask, h, moment, number, show, state, table } from "./common.js";
import {
  FOR_OPERATORS,
  again,
  button,
  confirm,
  explain,
  field,
  ifMayChange,
  link,
  nameOf,
  notes,
  onAction,
} from "./actions.js";
import { addRule } from "./rule.js";

/** The severities, the most urgent first, and the mark of each. */
const SEVERITIES = { critical: "bad", warning: "warn", info: "off" };

/**
 * Orders alerts by severity. Within one, those that fire come first, and then the newest.
 * @type {(a: Api["OpenAlert"], b: Api["OpenAlert"]) => number}
 */
function byUrgency(a, b) {
  /** @param {Api["OpenAlert"]} alert */
  const rank = (alert) => Object.keys(SEVERITIES).indexOf(alert.severity);
  /** @param {Api["OpenAlert"]} alert */
  const isQuiet = (alert) => Number(alert.is_silenced || alert.state !== "firing");
  return rank(a) - rank(b) || isQuiet(a) - isQuiet(b) || b.since_ms - a.since_ms;
}

/** @param {Api["Alert"] & Partial<Api["OpenAlert"]>} alert */
function mark(alert) {
  if (alert.state === "resolved") return state("ok", "resolved");
  if (alert.state === "unwatched") return state("off", alert.is_rule_changed ? "rule changed" : "no longer watched");
  if (alert.is_silenced) return state("off", "silenced");
  return alert.state === "pending" ? state("busy", "pending") : state(SEVERITIES[alert.severity], "firing");
}

/** @param {Api["Alert"]} alert */
const about = (alert) =>
  alert.device
    ? link("devices", alert.device, { gateway: alert.gateway })
    : alert.gateway
      ? link("gateways", alert.gateway)
      : "–";

/** @param {Api["Alert"]} alert */
const keyOf = ({ rule, gateway, device, series }) => JSON.stringify({ rule, gateway, device, series });

/** @param {Api["Alert"]} alert */
function silence({ rule, gateway, device }) {
  const fields = [
    field("For", { name: "for", value: "2h", required: true }),
    field("Reason", { name: "reason", maxlength: 200 }),
  ];
  /** @type {Confirmation["send"]} */
  const send = async (values) => void (await ask("/v1/alerts/silences", { rule, gateway, device, ...values }));
  confirm({ title: `Silence ${rule}`, text: "Nobody is notified of it.", label: "Silence", fields, send });
}

/** @param {Api["ReceiverState"][]} receivers */
function receiverNotes(receivers) {
  const texts = receivers.filter(({ error }) => error).map(({ name, error }) => `The receiver ${name} fails: ${error}`);
  if (!receivers.length) texts.push("Nobody is notified");
  return notes(...texts.map((text) => [text, ". See the ", h("a", { href: "#/rules" }, "receivers"), "."]));
}

/** @type {OpenPage} */
export function alerts(view) {
  const page = h("div", { id: "alerts" });
  view.append(page);
  /** @param {Promise<unknown>} request */
  const act = (request) => request.then(again, (error) => confirm({ title: "That failed", text: explain(error) }));
  onAction(page, {
    silence: (target) => silence(JSON.parse(target.dataset.alert ?? "")),
    unsilence: (target) => act(ask(`/v1/alerts/silences/${target.dataset.id}`, null, "DELETE")),
    ack: (target) => act(ask("/v1/alerts/ack", JSON.parse(target.dataset.alert ?? ""))),
    rule: () => addRule(),
  });
  /** @param {Status} status */
  const look = async ({ alerts: all }) => {
    if (all instanceof Error) throw all;
    /**
     * @param {string} title
     * @param {Column[]} columns
     * @param {Row[]} rows
     * @param {string} [none]
     * @param {...Child} more
     */
    const section = (title, columns, rows, none, ...more) =>
      h(
        "section",
        { "data-key": title },
        h("h2", {}, title),
        (rows.length > 0 || none) && table(title, columns, rows, none),
        more,
      );
    /** @param {Api["OpenAlert"]} alert */
    const actions = (alert) => {
      const key = { "data-alert": keyOf(alert) };
      return [
        alert.state === "firing" && !alert.acknowledged_by && button("ack", "Acknowledge", key),
        !alert.is_silenced && button("silence", "Silence…", key),
      ];
    };
    const open = all.items.toSorted(byUrgency).map((alert) => ({
      key: keyOf(alert) + alert.since_ms,
      cells: [
        alert.rule,
        h("b", { class: alert.severity }, alert.severity),
        [
          mark(alert),
          alert.acknowledged_by && h("div", { class: "soft" }, `acknowledged by ${alert.acknowledged_by}`),
          alert.stale_since_ms !== null && [", last known ", ago(alert.stale_since_ms)],
        ],
        about(alert),
        alert.summary,
        h("span", { class: "name" }, ago(alert.since_ms)),
        ...ifMayChange(h("div", { class: "actions" }, actions(alert))),
      ],
    }));
    const silences = all.silences.map((entry) => [
      entry.rule,
      nameOf(entry.gateway),
      entry.device,
      moment(entry.until_ms),
      `${entry.by}${entry.reason && `: ${entry.reason}`}`,
      ...ifMayChange(button("unsilence", "End", { "data-id": entry.id })),
    ]);
    const recent = all.recent
      .toSorted((a, b) => (b.until_ms ?? b.since_ms) - (a.until_ms ?? a.since_ms))
      .slice(0, 30)
      .map((alert) => [moment(alert.until_ms ?? alert.since_ms), alert.rule, mark(alert), alert.summary]);
    show(
      page,
      receiverNotes(all.receivers),
      section(
        "Alerts",
        [["Rule"], ["Severity"], ["State"], ["About"], ["Summary", "wide"], ["Since"], ...ifMayChange(["Action"])],
        open,
        "No alert is firing.",
        all.omitted > 0 && h("p", {}, `${number(all.omitted)} more are not listed.`),
        button("rule", "Add a rule…", FOR_OPERATORS),
      ),
      silences.length > 0 &&
        section(
          "Silences",
          [["Rule"], ["Gateway"], ["Device"], ["Until"], ["By", "wide"], ...ifMayChange(["Action"])],
          silences,
        ),
      section("Recent changes", [["Time"], ["Rule"], ["State"], ["Summary", "wide"]], recent, "None yet."),
    );
  };
  return { look };
}
