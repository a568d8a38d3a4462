// The paginated list of gateways.

import { $, ago, ask, h, number, serverNow, show, state, table } from "./common.js";
import { button, confirm, field, link, onAction } from "./actions.js";

/** Gateways per page. */
const PAGE = 100;

/** @param {Api["Gateway"]} n */
export function presence(n) {
  if (n.standing === "pending") return state("busy", "waits for approval");
  if (n.standing === "revoked") return state("bad", "revoked");
  if (n.standing === "reserved" && !n.last_seen_at) return state("off", "reserved for a new machine");
  if (n.present) return state(n.problems.some((p) => p.severity === "error") ? "bad" : "ok", "online");
  if (!n.last_seen_at) return state("off", n.standing === "joined" ? "joined, but silent" : "never seen");
  return n.stopped ? state("off", "stopped") : state("bad", "offline");
}

/**
 * @param {Api["Gateway"]} n
 * @param {boolean} [withDetail]
 */
export const problems = (n, withDetail) =>
  n.problems.map((p) =>
    h(
      "div",
      {},
      state(p.severity === "error" ? "bad" : "warn", p.summary),
      withDetail && p.detail ? `: ${p.detail}` : "",
    ),
  );

/** @param {Api["DocumentVersion"]} d */
export function named(d) {
  if (d.layers?.length > 1) return d.layers.map((l) => `${l.layer} ${l.version ?? "unknown"}`).join(" + ");
  return d.sha256 ? `version ${d.version ?? "unknown"}` : "local configuration";
}

/**
 * Renders a gateway's current configuration and any pending changes or problems.
 * @param {Api["Gateway"]} n
 */
export function configuration(n) {
  const a = n.assignment;
  const failed = n.decided && ["reverted", "refused", "fallback"].includes(n.decided.outcome);
  return [
    n.committed ? named(n.committed) : "unknown",
    n.trial && h("div", {}, state("busy", `trial of ${named(n.trial)}`)),
    !n.trial && a?.outstanding && h("div", {}, state("busy", `waiting for ${named(a)}`)),
    failed && h("div", {}, state("bad", n.decided.outcome), `: ${n.decided.reason}`),
    n.refused && h("div", {}, state("bad", "rejected"), `: ${n.refused.reason}`),
    n.lacks_trust_bundle && h("div", {}, state("warn", "lacks the newest trust bundle")),
    n.ahead && h("div", {}, state("bad", "has changes that this cloud does not know")),
    n.machines.length > 1 && h("div", {}, state("bad", "cloned"), `: ${n.machines.length} machines use this name`),
    n.duplicate_identity &&
      n.machines.length < 2 &&
      h(
        "div",
        {},
        state("bad", "duplicate identity"),
        `: two machines use this name; give one of them another gateway.hardware_id`,
      ),
    n.key_conflict && h("div", {}, state("bad", "key conflict")),
  ];
}

/** @param {Api["Gateway"]} n */
const waiting = (n) => n.lanes.reduce((all, lane) => all + lane.events, 0);

/** @param {Api["Gateway"]} n */
const models = (n) =>
  (n.models?.present ?? [])
    .filter((m) => m.name !== "tidegate")
    .map((m) =>
      h(
        "div",
        {},
        `${m.name} ${m.version ?? "–"}`,
        m.shadow ? ` (+${m.shadow})` : "",
        m.fetching ? `, downloading ${m.fetching.version}` : "",
      ),
    );

function add() {
  /** @param {Values} values */
  const send = async ({ group }) => {
    const { token } = await ask("/v1/join-tokens", { groups: group ? [group] : [], uses: 1, expires_in: "7d" });
    return [
      h("p", {}, "Run this on the gateway. It works once, within seven days."),
      h("pre", {}, `sudo tidegate join ${token}`),
    ];
  };
  confirm({
    title: "Add a gateway",
    text: "This creates a join token for one machine.",
    label: "Create token",
    fields: [field("Group (optional)", { name: "group" })],
    send,
  });
}

/**
 * Renders the list of gateways. Filters are kept in the URL, so a search can be bookmarked and shared.
 * @type {OpenPage}
 */
export function fleet(view, _, query) {
  /** @type {string[]} */
  const before = [];
  /** @type {string} */
  let after = null;
  /** @type {string} */
  let next = null;
  /** @param {string[]} choice */
  const option = ([value, text]) => h("option", { value, selected: query.get("state") === value }, text);
  const states = [
    ["", "any"],
    ["present", "online"],
    ["away", "offline or never seen"],
    ["trial", "configuration on trial"],
    ["trouble", "has problems"],
  ];
  show(
    view,
    h("section", { "aria-label": "Summary" }, h("dl", { id: "numbers", class: "numbers" })),
    h(
      "section",
      { "aria-labelledby": "fleet-title" },
      h(
        "form",
        { class: "tools", id: "search", role: "search" },
        h("h2", { id: "fleet-title" }, "Gateways"),
        h(
          "label",
          { class: "grow" },
          "Name contains ",
          h("input", {
            name: "name",
            type: "search",
            value: query.get("name") ?? "",
            autocomplete: "off",
            spellcheck: "false",
          }),
        ),
        h(
          "label",
          {},
          "Group ",
          h("input", {
            name: "group",
            type: "search",
            size: "12",
            value: query.get("group") ?? "",
            autocomplete: "off",
            spellcheck: "false",
          }),
        ),
        h("label", {}, "State ", h("select", { name: "state" }, states.map(option))),
        button("add", "Add gateway…"),
      ),
      h("div", { id: "gateways" }),
      h(
        "div",
        { class: "tools" },
        h("button", { type: "button", id: "back", disabled: true }, "Previous"),
        h("button", { type: "button", id: "on", disabled: true }, "Next"),
        h("span", { id: "place", role: "status" }),
      ),
    ),
  );
  const wanted = () => {
    const fields = new FormData($("search"));
    return new URLSearchParams(
      [...fields].map(([name, value]) => [name, String(value).trim()]).filter(([, value]) => value),
    );
  };
  const turn = () => dispatchEvent(new Event("again"));
  onAction($("search"), { add });
  $("search").addEventListener("submit", (event) => event.preventDefault());
  $("search").addEventListener("input", () => {
    before.length = 0;
    after = null;
    const text = wanted().toString();
    globalThis.history.replaceState(null, "", text ? `#/fleet?${text}` : "#/fleet");
    turn();
  });
  $("on").addEventListener("click", () => {
    before.push(after);
    after = next;
    turn();
  });
  $("back").addEventListener("click", () => {
    after = before.pop() ?? null;
    turn();
  });

  /** @param {Status} s */
  const look = async (s) => {
    const c = s.control;
    /**
     * @param {string} name
     * @param {Child} value
     * @param {Child} small
     */
    const item = (name, value, small) => h("div", {}, h("dt", {}, name), h("dd", {}, value, h("small", {}, small)));
    const ready = s.lanes.filter((lane) => lane.ready).length;
    const away = c.gateways - c.present;
    // The counts may be out of date while the cloud cannot receive reports.
    const deaf = c.reading ? "still loading" : c.problems.length ? "may be out of date" : "";
    const { firing } = /** @type {Api["Alerts"]} */ (s.alerts);
    const fine = deaf || !c.gateways ? "none" : state("ok", "none");
    show(
      $("numbers"),
      item("Gateways", c.reading ? "–" : number(c.gateways), deaf || "have reported"),
      item("Online", c.reading ? "–" : number(c.present), deaf || "reported recently"),
      item(
        "Offline",
        c.reading ? "–" : away ? state("bad", number(away)) : fine,
        deaf || (away ? "no recent report" : c.gateways ? "all are online" : "no gateways yet"),
      ),
      item(
        "Storage",
        ready === s.lanes.length ? state("ok", "working") : state("bad", "stopped"),
        ready === s.lanes.length ? "events are being stored" : "see above",
      ),
      item(
        "Alerts",
        firing
          ? h("a", { href: "#/alerts" }, state("bad", number(firing)))
          : s.alerts instanceof Error
            ? "–"
            : state("ok", "none"),
        s.alerts instanceof Error ? "unknown" : "firing",
      ),
    );
    const filter = wanted();
    const from = after;
    const asked = new URLSearchParams(filter);
    asked.set("limit", String(PAGE));
    if (after) asked.set("after", after);
    const page = await ask(`/v1/gateways?${asked}`);
    // Discard the response if the page or the filter has changed since the request.
    if (from !== after || filter.toString() !== wanted().toString()) return;
    next = page.next;
    /** @param {Api["Gateway"]} n */
    const row = (n) => ({
      key: n.gateway,
      cells: [
        link("gateways", n.gateway),
        [
          presence(n),
          n.last_seen_at && !n.present && h("div", { class: "soft" }, ago(n.last_seen_at, serverNow)),
          problems(n),
        ],
        n.last_seen_at ? number(waiting(n)) : "–",
        configuration(n),
        models(n).length ? models(n) : "–",
        n.software ?? "–",
        n.groups.join(", ") || "–",
      ],
    });
    const columns = [
      ["Gateway"],
      ["State"],
      ["Events waiting", "num"],
      ["Configuration", "wide"],
      ["Models", "wide"],
      ["Version"],
      ["Groups", "wide"],
    ];
    const none = filter.size ? "No gateways match the filter." : "No gateway has reported yet.";
    show($("gateways"), table("Gateways", columns, page.items.map(row), none));
    $("back").disabled = !before.length;
    $("on").disabled = !next;
    const first = before.length * PAGE + 1;
    const of = filter.size ? "" : ` of ${number(Math.max(c.gateways, first + page.items.length - 1))}`;
    show($("place"), page.items.length ? `${number(first)}–${number(first + page.items.length - 1)}${of}` : "");
  };
  return { look };
}
