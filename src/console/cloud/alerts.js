// Alerts with their silences, rules and receivers.

import { ago, ask, h, moment, number, serverNow, show, state, table } from "./common.js";
import { again, button, confirm, explain, field, link, onAction } from "./actions.js";

const RECEIVER = '[[notify]]\nname = "phone"\nurl = "https://ntfy.example/plant-7"\nformat = "text"';

/** @param {Api["Alert"] & Partial<Api["OpenAlert"]>} a */
function mark(a) {
  if (a.state === "resolved") return state("ok", "resolved");
  if (a.is_silenced) return state("off", "silenced");
  return a.state === "pending" ? state("busy", "pending") : state(a.severity === "critical" ? "bad" : "warn", "firing");
}

/** @param {Api["Alert"]} a */
const about = (a) =>
  a.device ? link("devices", a.device, { gateway: a.gateway }) : a.gateway ? link("gateways", a.gateway) : "–";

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
      (await ask("/v1/alerts/test", {})).items.map((r) => h("li", {}, `${r.name}: ${r.error ?? "sent"}`)),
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
    /** @param {Api["OpenAlert"]} a */
    const quiet = (a) =>
      !a.is_silenced &&
      button("silence", "Silence…", { "data-rule": a.rule, "data-gateway": a.gateway, "data-device": a.device });
    const open = all.items.map((a) => ({
      key: JSON.stringify([a.rule, a.gateway, a.device, a.series]),
      cells: [a.rule, mark(a), about(a), a.summary, ago(a.since_ms, serverNow), quiet(a) || "–"],
    }));
    const silences = all.silences.map((s) => [
      s.rule,
      s.gateway,
      s.device,
      moment(s.until_ms, serverNow),
      `${s.by}${s.reason && `: ${s.reason}`}`,
      button("unsilence", "End", { "data-id": s.id }),
    ]);
    const receivers = all.receivers.map((r) => [
      r.name,
      r.error ? [state("bad", "failing"), `: ${r.error}`] : state("ok", "no errors"),
      number(r.waiting),
    ]);
    const recent = all.recent
      .slice(0, 30)
      .map((a) => [moment(a.state === "resolved" ? a.last_ms : a.since_ms, serverNow), a.rule, mark(a), a.summary]);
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
        all.rules.map((r) => [r.name, r.condition, r.severity]),
        "All rules are off.",
      ),
      section("Recent notifications", [["Time"], ["Rule"], ["State"], ["Summary", "wide"]], recent, "None yet."),
    );
  };
  return { look };
}
