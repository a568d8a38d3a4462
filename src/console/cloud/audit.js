// The audit page.

import { $, ask, count, figure, h, hint, moment, number, show, state, table } from "./common.js";
import { again, link } from "./actions.js";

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
      totals,
      streams,
      damaged,
      streams_left_out: more,
    } = await ask(`/v1/audit?limit=200${name && `&gateway=${encodeURIComponent(name)}`}`);
    const hasRaw = totals.kept > 0 || totals.expired > 0;
    show(
      $("totals"),
      figure("Stored", number(totals.delivered), `events of ${count(totals.streams, "stream")}, in ${sink}`),
      figure(
        "Missing",
        totals.missing ? state("bad", number(totals.missing)) : totals.streams ? state("ok", "none") : "–",
        totals.missing ? "sequence numbers not received" : totals.streams ? "no gaps" : "no events yet",
      ),
      damaged.length > 0 && figure("Stored files", state("bad", "damaged"), "tidegate doctor lists them"),
      figure("Waiting", number(totals.waiting), "still on gateways"),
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
        stream.missing ? state("bad", number(stream.missing)) : state("ok", "none"),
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
