// The audit page.

import { $, ago, ask, count, figure, h, hint, moment, number, show, state, table } from "./common.js";
import { again, link, notes } from "./actions.js";
import { datedNumber } from "./fleet.js";

/** Maximum number of offline gateways that the page names. */
const OFFLINE_NAMED = 5;

/**
 * Lists the reasons why the figures may lack events.
 * @param {Api["Audit"]} _
 * @returns {Child[]}
 */
function doubts({ problems, unheard, offline }) {
  /** @type {(gateway: Api["OfflineGateway"], at: number) => Child} */
  const name = ({ gateway, last_seen_at: seen }, at) => [
    at ? ", " : "",
    link("gateways", gateway),
    seen ? [" (last report ", ago(seen), ")"] : " (no report is known)",
  ];
  const named = offline.items.slice(0, OFFLINE_NAMED);
  return [
    ...problems.map((problem) => `The audit is not current: ${problem}.`),
    unheard.length > 0 && `The events of ${count(unheard.length, "gateway")} since the restored backup are unknown.`,
    offline.count > 0 && [
      `More events may wait on ${count(offline.count, "offline gateway")}: `,
      named.map(name),
      offline.count > named.length ? ` and ${number(offline.count - named.length)} more.` : ".",
    ],
  ].filter(Boolean);
}

/**
 * @param {Api["AuditTotals"]} totals
 * @param {boolean} isCurrent
 */
function missingFigure({ missing, streams }, isCurrent) {
  if (missing) return figure("Missing", state("bad", number(missing)), "sequence numbers not received");
  if (!streams) return figure("Missing", "–", "no events yet");
  if (!isCurrent) return figure("Missing", state("off", "none known"), "up to the last reports");
  return figure("Missing", state("ok", "none"), "no gaps");
}

/**
 * @param {Api["AuditTotals"]} totals
 * @param {boolean} isCurrent
 */
function waitingFigure({ waiting }, isCurrent) {
  if (isCurrent) return figure("Waiting", number(waiting), "on gateways, by their reports");
  return figure("Waiting", state("off", "unknown"), `${number(waiting)} at the last reports`);
}

/**
 * Renders the missing events of a stream. Without a current report, its newest ones may be missing unnoticed.
 * @param {StreamAudit} stream
 */
export function missingEvents({ missing, backlog }) {
  if (missing) return state("bad", number(missing));
  return backlog?.is_current ? state("ok", "none") : state("off", "none known");
}

/**
 * Renders the audit: stored, missing and lost events.
 * @type {OpenPage}
 */
export function audit(view) {
  show(
    view,
    h("section", { "aria-label": "Totals" }, h("div", { id: "doubts" }), h("dl", { id: "totals", class: "numbers" })),
    h(
      "section",
      { "aria-labelledby": "streams-title" },
      h(
        "div",
        { class: "tools" },
        h("h2", { id: "streams-title" }, "Received events ", h("small", {}, "streams with missing events first")),
        h(
          "label",
          { class: "grow" },
          "Gateway (exact name) ",
          h("input", { id: "of-gateway", type: "search", autocomplete: "off", spellcheck: "false" }),
        ),
      ),
      h("div", { id: "streams" }),
    ),
  );
  const look = async () => {
    const name = $("of-gateway").value.trim();
    const answer = await ask(`/v1/audit?limit=200${name && `&gateway=${encodeURIComponent(name)}`}`);
    const { sink, totals, streams, damaged, streams_left_out: more } = answer;
    const reasons = doubts(answer);
    const isCurrent = !reasons.length;
    show($("doubts"), !isCurrent && notes(...reasons));
    const hasRaw = totals.kept > 0 || totals.expired > 0;
    show(
      $("totals"),
      figure("Stored", number(totals.delivered), `events of ${count(totals.streams, "stream")}, in ${sink}`),
      missingFigure(totals, isCurrent),
      damaged.length > 0 && figure("Stored files", state("bad", "damaged"), "tidegate doctor lists them"),
      waitingFigure(totals, isCurrent),
      hasRaw && figure("Kept", number(totals.kept), "raw events on gateways"),
      hasRaw && figure("Expired", number(totals.expired), "raw events, never fetched"),
      figure("Unchecked", totals.unchecked ? state("bad", number(totals.unchecked)) : "0", "beyond the audit's limits"),
      figure("Lost", number(totals.reported_lost), "reported lost by gateways"),
      figure("Duplicates", number(totals.duplicates_removed), "removed"),
      figure("Out of order", number(totals.order_violations), "stored anyway"),
    );
    /** @param {StreamAudit} stream */
    const gaps = (stream) => stream.runs.flatMap((run) => run.missing_ranges);
    /** @param {StreamAudit} stream */
    const ranges = (stream) =>
      gaps(stream)
        .slice(0, 4)
        .map(([first, last]) => (first === last ? `${first}` : `${first}–${last}`))
        .join(", ") + (gaps(stream).length > 4 ? " …" : "");
    /** @param {StreamAudit} stream */
    const lost = (stream) =>
      Object.entries(stream.lost)
        .map(([reason, events]) => `${number(events)} ${reason}`)
        .join(", ") || "none";
    /** @param {StreamAudit} stream */
    const row = (stream) => ({
      key: `${stream.gateway}.${stream.lane}`,
      cells: [
        link("gateways", stream.gateway),
        stream.lane,
        number(stream.delivered),
        datedNumber(stream.backlog),
        missingEvents(stream),
        stream.missing ? ranges(stream) : "–",
        lost(stream),
        ...(hasRaw ? [number(stream.kept), number(stream.expired)] : []),
        number(stream.duplicates_removed),
        stream.lane === "_raw" ? "–" : moment(stream.last_at),
      ],
    });
    const columns = [
      ["Gateway"],
      ["Lane"],
      ["Stored", "num"],
      ["Waiting", "num"],
      ["Missing"],
      ["Missing ranges", "wide"],
      ["Lost"],
      ...(hasRaw ? ["Kept", "Expired"].map((name) => [name, "num"]) : []),
      ["Duplicates", "num"],
      ["Last event"],
    ];
    show(
      $("streams"),
      table("Streams", columns, streams.map(row), name ? "No events from a gateway with this name." : "No events yet."),
      more ? hint(`${count(more, "more stream")} not shown.`) : null,
    );
  };
  $("of-gateway").addEventListener("input", again);
  return { look };
}
