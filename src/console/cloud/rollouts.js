// The list of rollouts, and the detail page of a rollout with its waves and operator actions.

import { $, ask, count, duration, facts, h, moment, number, serverNow, show, state, table } from "./common.js";
import { confirm, field } from "./actions.js";

/**
 * Operator actions, as action: [label, description, is destructive].
 * @type {Record<string, [string, string, boolean?]>}
 */
const ACTS = {
  start: ["Start", "The first wave receives the new version."],
  approve: ["Approve the next wave", "The next wave starts as soon as the previous wave is complete."],
  pause: ["Pause", "No more gateways receive the new version. Gateways that already have it keep it."],
  resume: ["Resume", "The rollout continues."],
  abort: [
    "Abort",
    "Every gateway that received the new version reverts to its previous one. This cannot be undone.",
    true,
  ],
};

/** @param {Api["Rollout"]} rollout */
const aborted = ({ stage }) => (typeof stage === "object" ? stage?.aborted : undefined);

/** @param {Api["Rollout"]} r */
const stage = (r) => {
  if (r.stage === "completed") return state("ok", "completed");
  if (r.stage === "draft") return state("off", "not started");
  if (aborted(r)) return state("bad", "aborted");
  if (r.paused !== null) return state("warn", "paused");
  return r.waits_for_approval ? state("warn", "waiting for approval") : state("busy", "running");
};

/** @param {Api["Rollout"]} r */
const brings = (r) =>
  r.model?.name === "tidegate"
    ? "upgrade"
    : r.model
      ? `model ${r.model.name} ${r.model.version}${r.model.mode === "shadow" ? ", shadow mode" : r.model.mode === "off" ? ", off" : ""}`
      : r.document.sha256
        ? `configuration version ${r.document.version ?? "unknown"}`
        : r.layer
          ? `removal of the ${r.layer} layer`
          : "return to local configuration";

/** @param {number} ppm */
const percent = (ppm) => `${ppm / 10000} %`;

/** @type {OpenPage} */
export function rollouts(view) {
  show(
    view,
    h(
      "section",
      { "aria-labelledby": "list-title" },
      h("h2", { id: "list-title" }, "Rollouts ", h("small", {}, "newest first")),
      h("div", { id: "list" }),
    ),
  );
  const look = async () => {
    const { items } = await ask("/v1/rollouts");
    /** @param {Api["Rollout"]} r */
    const row = (r) => ({
      key: r.id,
      cells: [
        h("a", { href: `#/rollouts/${encodeURIComponent(r.id)}` }, r.id),
        stage(r),
        brings(r),
        `${Math.min(r.wave + 1, r.waves)} of ${r.waves}`,
        `${number(r.succeeded)} of ${number(r.members)}`,
        r.failed ? state("bad", number(r.failed)) : "0",
        r.reason || "–",
      ],
    });
    const columns = [
      ["Rollout"],
      ["State"],
      ["Change", "wide"],
      ["Wave"],
      ["Succeeded"],
      ["Failed"],
      ["Reason", "wide"],
    ];
    show(
      $("list"),
      table(
        "Rollouts",
        columns,
        items.map(row),
        "No rollouts yet. Start one with “tidegate config push” or “tidegate model rollout”.",
      ),
    );
  };
  return { look };
}

/** @type {OpenPage} */
export function rollout(view, [id]) {
  show(
    view,
    h("p", {}, h("a", { href: "#/rollouts" }, "← Rollouts")),
    h(
      "section",
      { "aria-labelledby": "rollout-title" },
      h("h2", { id: "rollout-title" }, id),
      h("div", { id: "progress" }),
      h("div", { id: "acts", class: "tools" }),
    ),
    h("div", { id: "rest" }),
  );
  const path = /** @type {const} */ (`/v1/rollouts/${encodeURIComponent(id)}`);
  /** @type {Api["Rollout"]} */
  let current = null;
  $("acts").addEventListener("click", (event) => {
    const action = /** @type {HTMLElement} */ (event.target).dataset?.act;
    if (action) requestAction(path, id, action, current);
  });
  const look = async () => {
    const [r, who] = await Promise.all([ask(path), ask("/v1/operator").catch((error) => error)]);
    current = r;
    show($("progress"), progress(r));
    show($("acts"), acts(r, who));
    show($("rest"), rest(r));
  };
  return { look };
}

/** @param {Api["Rollout"]} r */
function progress(r) {
  /** @param {number} at */
  const is = (at) =>
    r.stage === "completed" || at < r.wave
      ? "done"
      : r.stage === "draft" || at > r.wave
        ? "next"
        : aborted(r)
          ? "stopped"
          : "now";
  const words = {
    done: ["ok", "done"],
    next: ["off", "pending"],
    now: ["busy", "in progress"],
    stopped: ["bad", "stopped here"],
  };
  /**
   * @param {Api["Wave"]} w
   * @param {number} at
   */
  const wave = (w, at) => {
    const members = Math.ceil((r.members * w.share_ppm) / 1e6);
    const more = [
      w.approval && "requires approval",
      w.soak_ms ? `soaks for ${duration(w.soak_ms / 1000)}` : "no soak time",
    ]
      .filter(Boolean)
      .join(", ");
    return h(
      "li",
      { class: is(at), "aria-current": is(at) === "now" ? "step" : null },
      h("b", {}, `${percent(w.share_ppm)}: ${count(members, "gateway")}`),
      state(...words[is(at)]),
      h("div", { class: "soft" }, more),
    );
  };
  /**
   * @param {string} name
   * @param {Child} value
   * @param {Child} small
   */
  const number_of = (name, value, small) => h("div", {}, h("dt", {}, name), h("dd", {}, value, h("small", {}, small)));
  return [
    h("p", {}, stage(r), ` – ${brings(r)}`, r.rollback ? " (rollback)" : ""),
    aborted(r) && h("p", {}, `Reason: ${aborted(r).reason}`),
    r.paused !== null && r.paused !== undefined && h("p", {}, `Paused: ${r.paused || "no reason given"}`),
    h("ol", { class: "waves", "aria-label": "Waves" }, r.plan.waves.map(wave)),
    h(
      "dl",
      { class: "numbers" },
      number_of(
        "Gateways",
        number(r.members),
        r.held ? `${number(r.held)} skipped: in another rollout` : "in this rollout",
      ),
      number_of(
        "Assigned",
        number(r.exposed),
        r.exposed ? `${Math.round((100 * r.exposed) / r.members)} % of the gateways` : "none so far",
      ),
      number_of(
        "Succeeded",
        number(r.succeeded),
        r.stage === "running" ? `${number(r.needed)} needed for this wave` : "applied the change",
      ),
      number_of(
        "Failed",
        r.failed ? state("bad", number(r.failed)) : "0",
        `limit: ${number(r.plan.failures_max)} or ${percent(r.plan.failures_share_max_ppm)}, then: ${r.plan.on_failure}`,
      ),
      number_of("Offline", number(r.absent), "not counted while offline"),
    ),
    r.soaks_until_ms && r.stage === "running"
      ? h("p", {}, "This wave ends at ", moment(r.soaks_until_ms, serverNow), " unless something changes.")
      : null,
  ];
}

/**
 * Renders the actions that are valid in the current state, or explains why the user cannot perform any.
 * @param {Api["Rollout"]} r
 * @param {Partial<Api["Operator"] & Failure>} who
 */
function acts(r, who) {
  if (r.stage === "completed" || aborted(r))
    return h("p", { class: "soft" }, "This rollout has ended. No actions are available.");
  if (who.status === 401) return h("p", { class: "soft" }, "Sign in to make changes.");
  if (who instanceof Error) return h("p", { class: "soft" }, `You cannot make changes from here: ${who.message}`);
  const paused = r.paused !== null && r.paused !== undefined;
  const fit = [
    r.stage === "draft" && "start",
    r.waits_for_approval && "approve",
    r.stage === "running" && (paused ? "resume" : "pause"),
    "abort",
  ].filter(Boolean);
  /** @param {string} action */
  const button = (action) => {
    const [label, , danger] = ACTS[action];
    return h(
      "button",
      { type: "button", "data-key": action, "data-act": action, class: danger ? "danger" : null },
      `${label}…`,
    );
  };
  return [fit.map(button), h("span", { class: "soft" }, `as ${who.name}`)];
}

/**
 * @param {`/v1/rollouts/${string}`} path
 * @param {string} id
 * @param {string} action
 * @param {Api["Rollout"]} r
 */
function requestAction(path, id, action, r) {
  const [label, text, danger] = ACTS[action];
  const fields = [field("Reason (saved in the log)", { id: "request-reason", name: "reason", maxlength: 200 })];
  /** @type {Confirmation["send"]} */
  const send = async (values) => void (await ask(`${path}/${action}`, values));
  confirm({
    title: `${label}: ${id}`,
    text: action === "abort" ? `${text} This affects ${count(r.exposed, "gateway")}.` : text,
    label,
    danger,
    fields,
    send,
  });
}

/** @param {Api["Rollout"]} r */
function rest(r) {
  /** @param {string} name */
  const to = (name) => h("a", { href: `#/gateways/${encodeURIComponent(name)}` }, name);
  const failures = r.failures.map(([name, why]) => [to(name), why || "no reason given"]);
  const waits = r.waiting.map((w) => [
    to(w.gateway),
    w.present ? state("ok", "online") : state("bad", "offline"),
    w.refused ?? w.model ?? "no response yet",
  ]);
  const more = r.waiting_for - r.waiting.length;
  const audience = r.audience.all
    ? "all gateways, including those added later"
    : r.audience.groups?.length
      ? `groups ${r.audience.groups.join(", ")}, including gateways that join later`
      : "the listed gateways";
  return [
    failures.length
      ? h(
          "section",
          {},
          h("h2", {}, "Failed ", h("small", {}, r.failed > failures.length ? `the first ${failures.length}` : "")),
          table("Failed", [["Gateway"], ["Reason", "wide"]], failures, ""),
        )
      : null,
    r.waiting_for
      ? h(
          "section",
          {},
          h("h2", {}, "Pending gateways"),
          table("Pending gateways", [["Gateway"], ["State"], ["Last report", "wide"]], waits, ""),
          more > 0 ? h("p", { class: "soft" }, `and ${number(more)} more`) : null,
        )
      : null,
    r.problems.length
      ? h(
          "section",
          {},
          h("h2", {}, "Problems"),
          h(
            "ul",
            { class: "troubles" },
            r.problems.map((text) => h("li", { class: "warn" }, text)),
          ),
        )
      : null,
    h(
      "section",
      {},
      h("h2", {}, "Details"),
      facts(
        ["Reason", r.reason || "no reason given"],
        ["Targets", audience],
        ["Log position", String(r.number)],
        r.document.sha256 && ["Document", h("span", { class: "id" }, r.document.sha256)],
      ),
    ),
  ];
}
