// The paginated list of gateways, and the detail page of a gateway.

import { $, ago, ask, bytes, count, duration, facts, h, moment, number, serverNow, show, state, table } from "./common.js";
import { changes } from "./records.js";

/** Gateways per page. */
const PAGE = 100;

const to = (name) => h("a", { href: `#/nodes/${encodeURIComponent(name)}` }, name);

function presence(n) {
  if (n.standing === "pending") return state("busy", "waits for approval");
  if (n.standing === "revoked") return state("bad", "revoked");
  if (n.standing === "reserved" && !n.last_seen_at) return state("off", "reserved for a new machine");
  if (n.present) return state(n.problems.some((p) => p.severity === "error") ? "bad" : "ok", "online");
  if (!n.last_seen_at) return state("off", n.standing === "joined" ? "joined, but silent" : "never seen");
  return n.stopped ? state("off", "stopped") : state("bad", "offline");
}

const problems = (n, withDetail) =>
  n.problems.map((p) => h("div", {}, state(p.severity === "error" ? "bad" : "warn", p.summary), withDetail && p.detail ? `: ${p.detail}` : ""));

function named(d) {
  if (d.layers?.length > 1) return d.layers.map((l) => `${l.layer} ${l.version ?? "unknown"}`).join(" + ");
  return d.sha256 ? `version ${d.version ?? "unknown"}` : "local configuration";
}

function figures({ health: x, clock_offset_ms }) {
  const unless = (value, text) => (value === undefined || value === null ? [] : [text(value)]);
  return [
    ...unless(x.free_bytes, (n) => `${bytes(n)} of disk free`),
    ...unless(x.flash_bytes_per_day, (n) => `${bytes(n)} written per day`),
    `${bytes(x.link_bytes)} on the link since its start`,
    count(x.restarts, "restart"),
    ...unless(clock_offset_ms, (ms) => `clock off by ${duration(Math.round(Math.abs(ms) / 1000))}`),
  ].join(", ");
}

/** Renders a gateway's current configuration and any pending changes or problems. */
function configuration(n) {
  const a = n.assignment;
  const failed = n.decided && ["reverted", "refused", "fallback"].includes(n.decided.outcome);
  return [
    n.committed ? named(n.committed) : "unknown",
    n.trial && h("div", {}, state("busy", `trial of ${named(n.trial)}`)),
    !n.trial && a?.outstanding && h("div", {}, state("busy", `waiting for ${named(a)}`)),
    failed && h("div", {}, state("bad", n.decided.outcome), `: ${n.decided.reason}`),
    n.refused && h("div", {}, state("bad", "rejected"), `: ${n.refused.reason}`),
    n.ahead && h("div", {}, state("bad", "assignment number is ahead of the log")),
    n.machines.length > 1 && h("div", {}, state("bad", "cloned"), `: ${n.machines.length} machines use this name`),
    n.duplicate_identity && n.machines.length < 2 && h("div", {}, state("bad", "duplicate identity"), `: two machines use this name; give one of them another ${n.standing === "joined" ? "node.hardware_id" : "node.id"}`),
    n.key_conflict && h("div", {}, state("bad", "key conflict")),
  ];
}

const waiting = (n) => n.lanes.reduce((all, lane) => all + lane.events, 0);

const models = (n) =>
  (n.models?.present ?? []).map((m) => h("div", {}, `${m.name} ${m.version ?? "–"}`, m.shadow ? ` (+${m.shadow})` : "", m.fetching ? `, downloading ${m.fetching.version}` : ""));

/** Renders the list of gateways. Filters are kept in the URL, so a search can be bookmarked and shared. */
export function fleet(view, _, query) {
  const before = [];
  let after = null;
  let next = null;
  const option = ([value, text]) => h("option", { value, selected: query.get("state") === value }, text);
  const states = [["", "any"], ["present", "online"], ["away", "offline or never seen"], ["trial", "configuration on trial"], ["trouble", "has problems"]];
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
        h("label", { class: "grow" }, "Name contains ", h("input", { name: "name", type: "search", value: query.get("name") ?? "", autocomplete: "off", spellcheck: "false" })),
        h("label", {}, "Group ", h("input", { name: "group", type: "search", size: "12", value: query.get("group") ?? "", autocomplete: "off", spellcheck: "false" })),
        h("label", {}, "State ", h("select", { name: "state" }, states.map(option))),
      ),
      h("div", { id: "nodes" }),
      h("div", { class: "tools" }, h("button", { type: "button", id: "back", disabled: true }, "Previous"), h("button", { type: "button", id: "on", disabled: true }, "Next"), h("span", { id: "place", role: "status" })),
    ),
  );
  const wanted = () => {
    const fields = new FormData($("search"));
    return new URLSearchParams([...fields].map(([name, value]) => [name, value.trim()]).filter(([, value]) => value));
  };
  const turn = () => dispatchEvent(new Event("again"));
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

  const look = async (s) => {
    const c = s.control;
    const item = (name, value, small) => h("div", {}, h("dt", {}, name), h("dd", {}, value, h("small", {}, small)));
    const ready = s.lanes.filter((lane) => lane.ready).length;
    const away = c.nodes - c.present;
    // The counts may be out of date while the cloud cannot receive reports.
    const deaf = c.reading ? "still loading" : c.problems.length ? "may be out of date" : "";
    const fine = deaf || !c.nodes ? "none" : state("ok", "none");
    show(
      $("numbers"),
      item("Gateways", c.reading ? "–" : number(c.nodes), deaf || "have reported"),
      item("Online", c.reading ? "–" : number(c.present), deaf || "reported recently"),
      item("Offline", c.reading ? "–" : away ? state("bad", number(away)) : fine, deaf || (away ? "no recent report" : c.nodes ? "all are online" : "no gateways yet")),
      item("Lanes", ready === s.lanes.length ? state("ok", "ready") : state("bad", `${ready} of ${s.lanes.length}`), s.lanes.map((lane) => lane.lane).join(", ")),
      item("Rollout leader", c.is_leader ? "this process" : c.leader ? "another process" : state("off", "no leader"), c.has_controller_key ? "this process has a controller key" : "this process has no controller key"),
    );
    const filter = wanted();
    const from = after;
    const asked = new URLSearchParams(filter);
    asked.set("limit", PAGE);
    if (after) asked.set("after", after);
    const page = await ask(`/v1/nodes?${asked}`);
    // Discard the response if the page or the filter has changed since the request.
    if (from !== after || filter.toString() !== wanted().toString()) return;
    next = page.next;
    const row = (n) => ({
      key: n.node,
      cells: [
        to(n.node),
        [presence(n), n.last_seen_at && !n.present && h("div", { class: "soft" }, ago(n.last_seen_at, serverNow)), problems(n)],
        n.last_seen_at ? number(waiting(n)) : "–",
        configuration(n),
        models(n).length ? models(n) : "–",
        n.software ?? "–",
        n.groups.join(", ") || "–",
      ],
    });
    const columns = [["Gateway"], ["State"], ["Events waiting", "num"], ["Configuration", "wide"], ["Models", "wide"], ["Version"], ["Groups", "wide"]];
    const none = filter.size ? "No gateways match the filter." : "No gateway has reported yet. Add one with: tidegate join-token create";
    show($("nodes"), table("Gateways", columns, page.items.map(row), none));
    $("back").disabled = !before.length;
    $("on").disabled = !next;
    const first = before.length * PAGE + 1;
    const of = filter.size ? "" : ` of ${number(Math.max(c.nodes, first + page.items.length - 1))}`;
    show($("place"), page.items.length ? `${number(first)}–${number(first + page.items.length - 1)}${of}` : "");
  };
  return { look };
}

/** Renders the detail page of a gateway. */
export function node(view, [name]) {
  show(view, h("p", {}, h("a", { href: "#/fleet" }, "← Fleet")), h("div", { id: "one" }));
  const path = encodeURIComponent(name);
  const look = async () => {
    const n = await ask(`/v1/nodes/${path}`).catch((error) => {
      if (error.status !== 404) throw error;
      return null;
    });
    const [audit, past] = await Promise.all([ask(`/v1/audit?node=${path}`), ask(`/v1/history?node=${path}&limit=50`)]);
    const streams = audit.streams.map((s) => [s.lane, number(s.delivered), s.missing ? state("bad", number(s.missing)) : state("ok", "none"), number(s.duplicates_removed), moment(s.last_at, serverNow), number(s.waiting)]);
    show(
      $("one"),
      n ? about(n) : h("section", {}, h("h2", {}, name), state("off", "never seen"), ": this gateway has not sent a report."),
      n && lanes(n),
      n?.models && modelsOf(n),
      h("section", {}, h("h2", {}, "Received events"), table("Streams", [["Lane"], ["Stored", "num"], ["Missing"], ["Duplicates", "num"], ["Last event"], ["Waiting", "num"]], streams, "No events yet.")),
      h("section", {}, h("h2", {}, "Assignments"), table("Assignments", [["Number"], ["Time"], ["Document"], ["Rollout"], ["Result", "wide"]], past.assignments.map(assignment), "No assignments yet.")),
      h("section", {}, h("h2", {}, "Change history"), changes(past.lines)),
    );
  };
  return { look };
}

function assignment(a) {
  const kind = { success: "ok", failure: "bad" }[a.outcome] ?? "off";
  const outcome = a.outcome ? [state(kind, a.outcome), a.reason ? `: ${a.reason}` : ""] : state("busy", "pending");
  return [String(a.number), moment(a.at, serverNow), named(a.document), a.rollout ? h("a", { href: `#/rollouts/${encodeURIComponent(a.rollout)}` }, a.rollout) : "–", outcome];
}

function about(n) {
  return h(
    "section",
    {},
    h("h2", {}, n.node),
    facts(
      ["State", [presence(n), n.last_seen_at ? [", last seen ", ago(n.last_seen_at, serverNow)] : "", n.heartbeat_interval_s ? `; reports at least every ${duration(n.heartbeat_interval_s)}` : ""]],
      n.problems.length > 0 && ["Problems", problems(n, true)],
      n.health && ["Last report", figures(n)],
      n.health?.link_error && ["Last link error", n.health.link_error],
      ["Software", n.software ? [`version ${n.software}, uptime ${duration(n.uptime_s)} at the last report`] : "unknown"],
      ["Groups", n.groups.join(", ") || "none"],
      ["Labels", Object.entries(n.labels).map(([name, value]) => `${name}=${value}`).join(", ") || "none"],
      n.machines.length > 0 && ["Machines", n.machines.map((m, at) => h("div", {}, h("span", { class: "id" }, m.hardware), m.new_name ? ` becomes ${m.new_name}` : at ? ` is a clone. Run: tidegate nodes approve ${n.node} --machine ${m.hardware} --as NEW` : ""))],
      ["Configuration", configuration(n)],
      ["Desired state", n.assignment ? [`${named(n.assignment)}, assignment ${n.assignment.number}, `, moment(n.assignment.at, serverNow)] : "no assignment"],
      ["Last result", n.decided ? [`assignment ${n.decided.number}: ${n.decided.outcome}`, n.decided.reason ? ` (${n.decided.reason})` : "", ", ", moment(n.decided.at, serverNow)] : "none"],
      n.rollout && ["Rollout", h("a", { href: `#/rollouts/${encodeURIComponent(n.rollout)}` }, n.rollout)],
      ["Report signing key", n.key ? h("span", { class: "id" }, n.key) : "none yet"],
      n.key_conflict && ["Key conflict", [state("bad", "reports signed with a different key"), `: ${n.key_conflict.key}, ${count(n.key_conflict.reports, "report")}. If the gateway's disk was replaced, run: tidegate nodes replace ${n.node}`]],
    ),
  );
}

const lanes = (n) =>
  h("section", {}, h("h2", {}, "Backlog ", h("small", {}, "as last reported")), table("Lanes", [["Lane"], ["Events", "num"], ["On disk", "num"]], n.lanes.map((l) => [l.name, number(l.events), bytes(l.bytes)]), "No lanes reported."));

function modelsOf(n) {
  const { assigned, present, reported } = n.models;
  const names = [...new Set([...assigned, ...present, ...reported].map((m) => m.name))].sort();
  const row = (name) => {
    const is = present.find((m) => m.name === name);
    const wanted = assigned.filter((m) => m.name === name).map((m) => `version ${m.version} (${m.mode})`);
    const last = reported.filter((m) => m.name === name).at(-1);
    const bad = ["reverted", "refused"].includes(last?.outcome);
    return [name, is?.version ? `version ${is.version}` : "none", wanted.join(", ") || "–", last ? [state(bad ? "bad" : "ok", `${last.outcome} ${last.version}`), last.reason ? `: ${last.reason}` : ""] : "–"];
  };
  return h("section", {}, h("h2", {}, "Models"), table("Models", [["Model"], ["Active"], ["Assigned"], ["Last result", "wide"]], names.map(row), "No models."));
}
