// Alerts with their silences, rules and receivers.

import { ago, ask, h, moment, number, serverNow, show, state, table } from "./common.js";
import { again, button, confirm, explain, field, link, onAction } from "./actions.js";

const RECEIVER = '[[notify]]\nname = "phone"\nurl = "https://ntfy.example/plant-7"\nformat = "text"';

/** @param {Api["Alert"] & Partial<Api["OpenAlert"]>} alert */
function mark(alert) {
  if (alert.state === "resolved") return state("ok", "resolved");
  if (alert.is_silenced) return state("off", "silenced");
  return alert.state === "pending"
    ? state("busy", "pending")
    : state(alert.severity === "critical" ? "bad" : "warn", "firing");
}

/** @param {Api["Alert"]} alert */
const about = (alert) =>
  alert.device
    ? link("devices", alert.device, { gateway: alert.gateway })
    : alert.gateway
      ? link("gateways", alert.gateway)
      : "–";

/** @param {DOMStringMap} alert */
function silence({ rule, gateway, device }) {
  const fields = [
    field("For", { name: "for", value: "2h", required: true }),
    field("Reason", { name: "reason", maxlength: 200 }),
  ];
  /** @type {Confirmation["send"]} */
  const send = async (values) =>
    void (await ask("/v1/alerts/silences", {
      rule,
      gateway: gateway || undefined,
      device: device || undefined,
      ...values,
    }));
  confirm({
    title: `Silence ${rule}`,
    text: `Nobody is notified about ${device || gateway || "it"} in this time.`,
    label: "Silence",
    fields,
    send,
  });
}

function test() {
  const send = async () =>
    h(
      "ul",
      {},
      (await ask("/v1/alerts/test", {})).items.map((result) =>
        h("li", {}, `${result.name}: ${result.error ?? "sent"}`),
      ),
    );
  confirm({ title: "Send a sample", text: "Every receiver gets a sample alert.", label: "Send", send });
}

/** @type {OpenPage} */
export function alerts(view) {
  const page = h("div", { id: "alerts" });
  view.append(page);
  /** @param {HTMLElement} target */
  const unsilence = (target) =>
    ask(`/v1/alerts/silences/${target.dataset.id}`, null, "DELETE").then(again, (error) =>
      confirm({ title: "The silence goes on", text: explain(error) }),
    );
  onAction(page, { silence: (target) => silence(target.dataset), unsilence, test });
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
    const quiet = (alert) =>
      !alert.is_silenced &&
      button("silence", "Silence…", {
        "data-rule": alert.rule,
        "data-gateway": alert.gateway,
        "data-device": alert.device,
      });
    const open = all.items.map((alert) => ({
      key: JSON.stringify([alert.rule, alert.gateway, alert.device, alert.series]),
      cells: [
        alert.rule,
        mark(alert),
        about(alert),
        alert.summary,
        ago(alert.since_ms, serverNow),
        quiet(alert) || "–",
      ],
    }));
    const silences = all.silences.map((entry) => [
      entry.rule,
      entry.gateway,
      entry.device,
      moment(entry.until_ms, serverNow),
      `${entry.by}${entry.reason && `: ${entry.reason}`}`,
      button("unsilence", "End", { "data-id": entry.id }),
    ]);
    const receivers = all.receivers.map((receiver) => [
      receiver.name,
      receiver.error ? [state("bad", "failing"), `: ${receiver.error}`] : state("ok", "no errors"),
      number(receiver.waiting),
    ]);
    const recent = all.recent
      .slice(0, 30)
      .map((alert) => [
        moment(alert.state === "resolved" ? alert.last_ms : alert.since_ms, serverNow),
        alert.rule,
        mark(alert),
        alert.summary,
      ]);
    const setup = receivers.length
      ? button("test", "Send a sample…")
      : [
          h("p", {}, "Nobody is notified. Add a receiver to cloud.toml, and restart the cloud:"),
          h("pre", {}, RECEIVER),
        ];
    show(
      page,
      section(
        "Alerts",
        [["Rule"], ["State"], ["About"], ["Summary", "wide"], ["Since"], ["Action"]],
        open,
        "No alert is firing.",
      ),
      silences.length > 0 &&
        section("Silences", [["Rule"], ["Gateway"], ["Device"], ["Until"], ["By", "wide"], ["Action"]], silences),
      section("Receivers", [["Receiver"], ["State", "wide"], ["Waiting", "num"]], receivers, "", setup),
      section(
        "Rules",
        [["Rule"], ["Fires if", "wide"], ["Severity"]],
        all.rules.map((rule) => [rule.name, rule.condition, rule.severity]),
        "All rules are off.",
      ),
      section("Recent notifications", [["Time"], ["Rule"], ["State"], ["Summary", "wide"]], recent, "None yet."),
    );
  };
  return { look };
}
