// The paginated list of gateways, the dialog that adds one, and the forecast.

import { $, ago, ask, duration, figure, h, moment, number, section, show, state, table } from "./common.js";
import { FOR_ADMINS, again, button, confirm, field, link, onAction } from "./actions.js";

/** Gateways per page. */
const PAGE = 100;
/** A forecast lists all stored files. */
const FORECAST_EVERY_MS = 60e3;

/** @type {(kind: string, text: string, detail?: Child) => Child} */
const line = (kind, text, detail) => h("div", {}, state(kind, text), detail);

/**
 * Renders a number from a gateway's report with its age.
 * @param {Gateway["backlog"]} dated
 * @returns {Child}
 */
export function datedNumber(dated) {
  if (!dated) return "unknown";
  return [
    `${dated.is_current ? "" : "was "}${number(dated.value)}`,
    h("div", { class: "soft" }, h("span", { class: "name" }, ago(dated.at))),
  ];
}

/** @param {Gateway} gateway */
export function presence(gateway) {
  const { standing, present, last_seen_at, problems, stopped, disconnected_at } = gateway;
  if (standing === "pending") return state("busy", "waits for approval");
  if (standing === "revoked") return state("bad", "revoked");
  if (standing === "reserved" && !last_seen_at) return state("off", "reserved for a new machine");
  if (present) return state(problems.some(({ severity }) => severity !== "warning") ? "bad" : "ok", "online");
  if (!last_seen_at && standing === "joined") return state("bad", "joined, but silent");
  if (!last_seen_at) return state("off", gateway.is_last_seen_unknown ? "not in the fleet" : "never seen");
  return stopped ? state("off", "stopped") : state("bad", disconnected_at ? "disconnected" : "offline");
}

/**
 * @param {Gateway} gateway
 * @param {boolean} [withDetail]
 */
export const problems = (gateway, withDetail) =>
  (gateway.present ? gateway.problems : (gateway.health?.problems ?? [])).map((problem) => {
    const { severity, summary, lasted_s } = problem;
    const detail = withDetail && problem.detail ? `: ${problem.detail}` : "";
    if (!gateway.present) return line("off", `When last seen: ${summary}`, detail);
    return line(
      severity !== "warning" ? "bad" : "warn",
      summary,
      (lasted_s ? ` for ${duration(lasted_s)}` : "") + detail,
    );
  });

/** @param {Api["DocumentVersion"]} version */
export function named(version) {
  if (version.layers && version.layers.length > 1)
    return version.layers.map((layer) => `${layer.layer} ${layer.version ?? "unknown"}`).join(" + ");
  return version.sha256 ? `version ${version.version ?? "unknown"}` : "local configuration";
}

/**
 * Renders a gateway's current configuration and any pending changes or problems.
 * @param {Gateway} gateway
 * @param {boolean} [withDetail]
 */
export function configuration(gateway, withDetail) {
  const { assignment, committed, decided, machines, refused, trial } = gateway;
  const failed = decided && ["reverted", "refused", "fallback"].includes(decided.outcome);
  const isCloned = machines.length > 1;
  return [
    committed ? named(committed) : "unknown",
    trial &&
      (gateway.present
        ? line("busy", `trial of ${named(trial)}`)
        : line("off", `When last seen: trial of ${named(trial)}`)),
    !trial && assignment?.outstanding && line("busy", `waiting for ${named(assignment)}`),
    failed && line("bad", decided.outcome, [" ", ago(decided.at), withDetail && `: ${decided.reason}`]),
    refused && line("bad", "rejected", [" ", ago(refused.at), withDetail && `: ${refused.reason}`]),
    gateway.lacks_trust_bundle && line("warn", "lacks the newest trust bundle"),
    gateway.ahead && line("bad", "has changes that this server does not know"),
    isCloned && line("bad", "cloned", `: ${machines.length} machines use this ID`),
    gateway.duplicate_identity &&
      !isCloned &&
      line("bad", "duplicate identity", ": two machines use this ID; give one of them another gateway.hardware_id"),
    gateway.key_conflict && line("bad", "key conflict", [" ", ago(gateway.key_conflict.at)]),
  ];
}

/** @param {Gateway} gateway */
const models = (gateway) =>
  (gateway.models?.present ?? [])
    .filter((model) => model.name !== "tidegate")
    .map((model) =>
      h(
        "div",
        {},
        `${model.name} ${model.version ?? "–"}`,
        model.shadow ? ` (+${model.shadow})` : "",
        model.fetching ? `, ${gateway.present ? "" : "was "}downloading ${model.fetching.version}` : "",
      ),
    );

/** @param {Api["Prediction"]} _ */
const prediction = ({ text, remedy }) => h("li", {}, remedy ? state("warn", `${text}; ${remedy}`) : text);

/** @type {OpenPage} */
export function forecast(view) {
  const list = h("ul", { id: "forecast" }, h("li", {}, "Measuring…"));
  view.append(section("Forecast", list));
  let dueAt = 0;
  const look = async () => {
    if (performance.now() < dueAt) return;
    show(list, (await ask("/v1/forecast")).items.map(prediction));
    dueAt = performance.now() + FORECAST_EVERY_MS;
  };
  return { look };
}

export function addGateway() {
  /** @param {Values} values */
  const send = async ({ site, group, profile }) => {
    const { version } = await ask("/v1/status");
    const { token } = await ask("/v1/join-tokens", {
      groups: group ? [group] : [],
      name: site.trim() || null,
      metered: profile === "metered",
      uses: 1,
      expires_in: "7d",
    });
    return [
      h("p", {}, "Run this on the gateway. It works once, within seven days."),
      h("pre", { id: "join-command" }, `sudo tidegate join ${token}`),
      h(
        "details",
        {},
        h("summary", {}, "Tidegate is not installed there yet"),
        h(
          "p",
          {},
          "Copy these files of the release to the gateway: the tidegate-edge archive for its processor, ",
          "install.sh, release.pem, SHA256SUMS and SHA256SUMS.sig. Then run:",
        ),
        h("pre", {}, `sudo sh install.sh --release tidegate-edge-${version}-*.tar.gz --join ${token}`),
      ),
      h("p", {}, "The site then appears on this page."),
    ];
  };
  const profiles = [
    h("option", { value: "default" }, "default: sends at once"),
    h("option", { value: "metered" }, "metered: saves mobile data"),
  ];
  const choice = h("label", {}, "Link ", h("select", { name: "profile" }, profiles));
  confirm({
    title: "Add a gateway",
    text: "You get a command with a token, which lets one Linux machine join the fleet.",
    label: "Create token",
    fields: [
      field("Name (optional)", { name: "site", placeholder: "Harbor Street" }),
      field("Group (optional)", { name: "group" }),
      choice,
    ],
    send,
  });
}

/**
 * Renders the list of gateways. Filters are kept in the URL, so a search can be bookmarked and shared.
 * @type {OpenPage}
 */
export function fleet(view, _, query) {
  /** @type {(string | null)[]} */
  const before = [];
  /** @type {string | null} */
  let after = null;
  /** @type {string | null} */
  let next = null;
  /** @param {string[]} choice */
  const option = ([value, text]) => h("option", { value, selected: query.get("state") === value }, text);
  /** @type {(name: string, size?: number) => Child} */
  const search = (name, size) =>
    h("input", { name, type: "search", size, value: query.get(name) ?? "", autocomplete: "off", spellcheck: "false" });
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
        h("label", { class: "grow" }, "Name contains ", search("name")),
        h("label", {}, "Group ", search("group", 12)),
        h("label", {}, "State ", h("select", { name: "state" }, states.map(option))),
        button("add", "Add gateway…", FOR_ADMINS),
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
  onAction($("search"), { add: addGateway });
  $("search").addEventListener("submit", (event) => event.preventDefault());
  $("search").addEventListener("input", () => {
    before.length = 0;
    after = null;
    const text = wanted().toString();
    globalThis.history.replaceState(null, "", text ? `#/fleet?${text}` : "#/fleet");
    again();
  });
  $("on").addEventListener("click", () => {
    before.push(after);
    after = next;
    again();
  });
  $("back").addEventListener("click", () => {
    after = before.pop() ?? null;
    again();
  });

  /** @param {Status} status */
  const look = async ({ control }) => {
    const all = control.gateways + control.unreported;
    const away = all - control.present;
    // The counts may be out of date while the cloud cannot receive reports.
    const deaf = control.reading ? "still loading" : control.problems.length ? "may be out of date" : "";
    const fine = deaf || !all ? "none" : state("ok", "none");
    show(
      $("numbers"),
      figure("Gateways", control.reading ? "–" : number(all), deaf || "have joined"),
      figure("Online", control.reading ? "–" : number(control.present), deaf || "reported recently"),
      figure("Offline", control.reading ? "–" : away ? state("bad", number(away)) : fine, deaf || "out of contact"),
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
    /** @param {Gateway} gateway */
    const row = (gateway) => ({
      key: gateway.gateway,
      cells: [
        link("gateways", gateway.gateway),
        [presence(gateway), problems(gateway)],
        gateway.last_seen_at
          ? [
              h("span", { class: "name" }, ago(gateway.last_seen_at)),
              h("div", { class: "soft" }, moment(gateway.last_seen_at)),
            ]
          : gateway.is_last_seen_unknown
            ? "unknown"
            : "never",
        datedNumber(gateway.backlog),
        configuration(gateway),
        models(gateway).length ? models(gateway) : "–",
        gateway.software ?? "–",
        gateway.groups.join(", ") || "–",
      ],
    });
    const columns = [
      ["Gateway"],
      ["State"],
      ["Last seen"],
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
    const of = filter.size ? "" : ` of ${number(Math.max(all, first + page.items.length - 1))}`;
    show($("place"), page.items.length ? `${number(first)}–${number(first + page.items.length - 1)}${of}` : "");
  };
  return { look };
}
