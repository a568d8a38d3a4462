// The audit page and the rollout log.

import { $, ask, count, h, moment, number, serverNow, show, state, table } from "./common.js";

/**
 * Renders the audit: stored, missing and lost events.
 * @type {OpenPage}
 */
export function audit(view) {
  show(
    view,
    h("section", { "aria-label": "Totals" }, h("dl", { id: "totals", class: "numbers" })),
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
    const {
      sink,
      totals: t,
      streams,
      streams_left_out: more,
    } = await ask(`/v1/audit?limit=200${name && `&gateway=${encodeURIComponent(name)}`}`);
    /**
     * @param {string} word
     * @param {Child} value
     * @param {Child} small
     */
    const item = (word, value, small) => h("div", {}, h("dt", {}, word), h("dd", {}, value, h("small", {}, small)));
    show(
      $("totals"),
      item("Stored", number(t.delivered), `events of ${count(t.streams, "stream")}, in ${sink}`),
      item(
        "Missing",
        t.missing ? state("bad", number(t.missing)) : t.streams ? state("ok", "none") : "–",
        t.missing ? "sequence numbers not received" : t.streams ? "no gaps" : "no events yet",
      ),
      item("Waiting", number(t.waiting), "still on gateways"),
      item("Unchecked", t.unchecked ? state("bad", number(t.unchecked)) : "0", "beyond the audit's limits"),
      item("Lost", number(t.reported_lost), "reported lost by gateways"),
      item("Duplicates", number(t.duplicates_removed), "removed"),
      item("Out of order", number(t.order_violations), "stored anyway"),
    );
    /** @param {Api["StreamAudit"]} s */
    const gaps = (s) => s.runs.flatMap((run) => run.missing_ranges);
    /** @param {Api["StreamAudit"]} s */
    const ranges = (s) =>
      gaps(s)
        .slice(0, 4)
        .map(([a, b]) => (a === b ? `${a}` : `${a}–${b}`))
        .join(", ") + (gaps(s).length > 4 ? " …" : "");
    /** @param {Api["StreamAudit"]} s */
    const lost = (s) =>
      Object.entries(s.lost)
        .map(([reason, events]) => `${number(events)} ${reason}`)
        .join(", ") || "none";
    /** @param {Api["StreamAudit"]} s */
    const row = (s) => ({
      key: `${s.gateway}.${s.lane}`,
      cells: [
        h("a", { href: `#/gateways/${encodeURIComponent(s.gateway)}` }, s.gateway),
        s.lane,
        number(s.delivered),
        s.missing ? state("bad", number(s.missing)) : state("ok", "none"),
        s.missing ? ranges(s) : "–",
        lost(s),
        number(s.duplicates_removed),
        moment(s.last_at, serverNow),
      ],
    });
    const columns = [
      ["Gateway"],
      ["Lane"],
      ["Stored", "num"],
      ["Missing"],
      ["Missing ranges", "wide"],
      ["Lost"],
      ["Duplicates", "num"],
      ["Last event"],
    ];
    show(
      $("streams"),
      table("Streams", columns, streams.map(row), name ? "No events from a gateway with this name." : "No events yet."),
      more ? h("p", { class: "soft" }, `${count(more, "more stream")} not shown.`) : null,
    );
  };
  $("of-gateway").addEventListener("input", () => dispatchEvent(new Event("again")));
  return { look };
}

/**
 * Renders the rollout log.
 * @type {OpenPage}
 */
export function rolloutLog(view) {
  show(
    view,
    h(
      "section",
      { "aria-labelledby": "changes-title" },
      h("h2", { id: "changes-title" }, "Changes ", h("small", {}, "newest first")),
      h("div", { id: "lines" }),
    ),
  );
  const look = async () => {
    const { lines, truncated } = await ask("/v1/rollout-log?limit=200");
    show(
      $("lines"),
      changes(lines),
      truncated ? h("p", { class: "soft" }, "Older entries are only in the log.") : null,
    );
  };
  return { look };
}

/**
 * Renders entries of the rollout log as a table.
 * @param {Api["RolloutLogEntry"][]} lines
 */
export function changes(lines) {
  /** @param {Api["RolloutLogEntry"]} l */
  const row = (l) => ({
    key: String(l.number),
    cells: [
      moment(l.at, serverNow),
      l.by,
      [
        l.what,
        l.wave === null ? "" : ` ${l.wave + 1}`,
        l.rejected && h("div", { class: "soft" }, `rejected: ${l.rejected}`),
      ],
      l.rollout ? h("a", { href: `#/rollouts/${encodeURIComponent(l.rollout)}` }, l.rollout) : "–",
      l.gateways ? count(l.gateways, "gateway") : "–",
      l.reason || "–",
    ],
  });
  const columns = [["Time"], ["Changed by"], ["Change"], ["Rollout"], ["Gateways"], ["Reason", "wide"]];
  return table("Changes", columns, lines.map(row), "No changes yet.");
}
