// The list of rollouts, and the detail page of a rollout with its waves and operator actions.

import {
  $,
  ago,
  ask,
  count,
  duration,
  facts,
  figure,
  h,
  hint,
  moment,
  number,
  section,
  serverNow,
  show,
  state,
  table,
} from "./common.js";
import { confirm, field, link, mayChange } from "./actions.js";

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

/** @param {Rollout} rollout */
const aborted = ({ stage }) => (typeof stage === "object" ? stage?.aborted : undefined);

/** @param {Rollout} rollout */
const stage = (rollout) => {
  if (rollout.stage === "completed") return state("ok", "completed");
  if (rollout.stage === "draft") return state("off", "not started");
  if (aborted(rollout)) return state("bad", "aborted");
  if (rollout.paused !== null) return state("warn", "paused");
  return rollout.waits_for_approval ? state("warn", "waiting for approval") : state("busy", "running");
};

/** @param {Rollout} rollout */
function brings({ model, document, layer, is_revision, changes, change_count }) {
  if (model?.name === "tidegate") return "upgrade";
  if (model) {
    const mode = model.mode === "shadow" ? ", shadow mode" : model.mode === "off" ? ", off" : "";
    return `model ${model.name} ${model.version}${mode}`;
  }
  const shown = changes.slice(0, 3);
  const more = change_count > shown.length ? ` and ${number(change_count - shown.length)} more` : "";
  const places = shown.map((change) => change.name).join(", ") + more;
  const version = Math.max(...shown.map((change) => change.version ?? 0));
  if (version > 0) return `configuration version ${version} for ${places}`;
  if (is_revision) return shown.length ? `removal for ${places}` : "the same revision again";
  if (document.sha256) return `configuration version ${document.version ?? "unknown"}`;
  return layer ? `removal of the ${layer} layer` : "return to local configuration";
}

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
    /** @param {Rollout} rollout */
    const row = (rollout) => ({
      key: rollout.id,
      cells: [
        link("rollouts", rollout.id),
        stage(rollout),
        brings(rollout),
        moment(rollout.created_at),
        `${Math.min(rollout.wave + 1, rollout.waves)} of ${rollout.waves}`,
        `${number(rollout.succeeded)} of ${number(rollout.members)}`,
        rollout.failed ? state("bad", number(rollout.failed)) : "0",
        rollout.reason || "–",
      ],
    });
    const columns = [
      ["Rollout"],
      ["State"],
      ["Change", "wide"],
      ["Created", "wide"],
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
  /** @type {Rollout} */
  let current;
  $("acts").addEventListener("click", (event) => {
    const action = /** @type {HTMLElement} */ (event.target).dataset?.act;
    if (action) requestAction(path, id, action, current);
  });
  const look = async () => {
    const rollout = await ask(path);
    current = rollout;
    show($("progress"), progress(rollout));
    show($("acts"), acts(rollout));
    show($("rest"), rest(rollout));
  };
  return { look };
}

/**
 * Returns the class of the wave with the index `at`, and the kind and the words of its state.
 * @param {Rollout} rollout
 * @param {number} at
 */
function waveState(rollout, at) {
  if (rollout.stage === "completed") return ["done", "ok", "done"];
  if (aborted(rollout)) {
    if (at > rollout.wave || !rollout.exposed) return ["next", "off", "never started"];
    return at < rollout.wave ? ["next", "off", "passed before the abort"] : ["stopped", "bad", "stopped here"];
  }
  if (at < rollout.wave) return ["done", "ok", "done"];
  if (rollout.stage === "draft" || at > rollout.wave) return ["next", "off", "pending"];
  if (rollout.paused !== null) return ["now", "warn", "paused"];
  const hasSoaked = rollout.soaks_until_ms !== null && rollout.soaks_until_ms <= serverNow;
  return rollout.waits_for_approval && hasSoaked ? ["done", "ok", "done"] : ["now", "busy", "in progress"];
}

/** @param {Rollout} rollout */
function progress(rollout) {
  const { plan, exposed, failed, paused, held } = rollout;
  const hasEnded = rollout.stage === "completed" || aborted(rollout);
  /**
   * @param {Api["Wave"]} step
   * @param {number} at
   */
  const wave = (step, at) => {
    const members = Math.ceil((rollout.members * step.share_ppm) / 1e6);
    const more = [
      step.approval && "requires approval",
      step.soak_ms ? `soaks for ${duration(step.soak_ms / 1000)}` : "no soak time",
    ]
      .filter(Boolean)
      .join(", ");
    const [phase, kind, words] = waveState(rollout, at);
    return h(
      "li",
      { class: phase, "aria-current": phase === "now" ? "step" : null },
      h("b", {}, `${percent(step.share_ppm)}: ${count(members, "gateway")}`),
      state(kind, words),
      h("div", { class: "soft" }, more),
    );
  };
  return [
    h("p", {}, stage(rollout), ` – ${brings(rollout)}`, rollout.rollback ? " (rollback)" : ""),
    aborted(rollout) && h("p", {}, `Reason: ${aborted(rollout)?.reason}`),
    paused !== null && paused !== undefined && h("p", {}, `Paused: ${paused || "no reason given"}`),
    h("ol", { class: "waves", "aria-label": "Waves" }, plan.waves.map(wave)),
    h(
      "dl",
      { class: "numbers" },
      figure(
        "Gateways",
        number(rollout.members),
        held ? `${number(held)} skipped: busy, or on a newer release` : "in this rollout",
      ),
      figure(
        "Assigned",
        number(exposed),
        exposed ? `${Math.round((100 * exposed) / rollout.members)} % of the gateways` : "none so far",
      ),
      figure(
        "Succeeded",
        number(rollout.succeeded),
        rollout.stage === "running" ? `${number(rollout.needed)} needed for this wave` : "applied the change",
      ),
      figure(
        "Failed",
        failed ? state("bad", number(failed)) : "0",
        `limit: ${number(plan.failures_max)} or ${percent(plan.failures_share_max_ppm)}, then: ${plan.on_failure}`,
      ),
      figure("Offline", number(rollout.absent), hasEnded ? "when the rollout ended" : "not counted while offline"),
    ),
    rollout.soaks_until_ms && rollout.stage === "running" && paused === null
      ? h("p", {}, "This wave ends at ", moment(rollout.soaks_until_ms), " unless something changes.")
      : null,
  ];
}

/**
 * Renders the actions that are valid in the current state, or explains why the user cannot perform any.
 * @param {Rollout} rollout
 */
function acts(rollout) {
  if (rollout.stage === "completed" || aborted(rollout))
    return hint("This rollout has ended. No actions are available.");
  if (!mayChange()) return hint("Sign in as an operator to make changes.");
  const paused = rollout.paused !== null && rollout.paused !== undefined;
  const fit = [
    rollout.stage === "draft" && "start",
    rollout.waits_for_approval && "approve",
    rollout.stage === "running" && (paused ? "resume" : "pause"),
    "abort",
  ].filter((action) => typeof action === "string");
  /** @param {string} action */
  const button = (action) => {
    const [label, , danger] = ACTS[action];
    return h(
      "button",
      { type: "button", "data-key": action, "data-act": action, class: danger ? "danger" : null },
      `${label}…`,
    );
  };
  return fit.map(button);
}

/**
 * @param {`/v1/rollouts/${string}`} path
 * @param {string} id
 * @param {string} action
 * @param {Rollout} rollout
 */
function requestAction(path, id, action, rollout) {
  const [label, text, danger] = ACTS[action];
  const fields = [field("Reason (saved in the log)", { id: "request-reason", name: "reason", maxlength: 200 })];
  // A colleague may act while the dialog is open, so the request names what the dialog has shown.
  const shown = action === "approve" ? { wave: rollout.wave + 1 } : { failed: rollout.failed };
  /** @type {Confirmation["send"]} */
  const send = async (values) => void (await ask(`${path}/${action}`, { ...values, ...shown }));
  /** @type {Record<string, string[]>} */
  const effects = {
    approve: [`This approves wave ${rollout.wave + 2} of ${rollout.waves}.`],
    resume: rollout.failed ? [`This accepts the failure of ${count(rollout.failed, "gateway")}.`] : [],
    abort: [`This affects ${count(rollout.exposed, "gateway")}.`, ...rollout.abort_warnings],
  };
  confirm({
    title: `${label}: ${id}`,
    text: [text, ...(effects[action] ?? [])].join(" "),
    label,
    danger,
    fields,
    send,
  });
}

/** @param {Rollout} rollout */
function rest(rollout) {
  const { failures, failed, waiting, waiting_for, problems } = rollout;
  const failureRows = failures.map(([name, reason]) => [link("gateways", name), reason || "no reason given"]);
  const waitingRows = waiting.map(({ gateway, present, last_seen_at: seen, refused, model }) => [
    link("gateways", gateway),
    present ? state("ok", "online") : [state("bad", "offline"), seen && [", last seen ", ago(seen)]],
    refused ?? model ?? "no response yet",
  ]);
  const problemItems = problems.map((text) => h("li", { class: "warn" }, text));
  const more = waiting_for - waiting.length;
  const { all, groups } = rollout.audience;
  const audience = all
    ? "all gateways, including those added later"
    : groups?.length
      ? `groups ${groups.join(", ")}, including gateways that join later`
      : "the listed gateways";
  return [
    failures.length > 0 &&
      section(
        ["Failed ", h("small", {}, failed > failures.length ? `the first ${failures.length}` : "")],
        table("Failed", [["Gateway"], ["Reason", "wide"]], failureRows, ""),
      ),
    waiting_for > 0 &&
      section(
        "Pending gateways",
        table("Pending gateways", [["Gateway"], ["State"], ["Last report", "wide"]], waitingRows, ""),
        more > 0 && hint(`and ${number(more)} more`),
      ),
    problems.length > 0 && section("Problems", h("ul", { class: "troubles" }, problemItems)),
    section(
      "Details",
      facts(
        ["Reason", rollout.reason || "no reason given"],
        ["Targets", audience],
        ["Log position", String(rollout.number)],
        rollout.document.sha256 && ["Document", h("span", { class: "id" }, rollout.document.sha256)],
      ),
    ),
  ];
}
