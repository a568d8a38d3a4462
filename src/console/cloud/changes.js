// The page of changes: the operator log and the rollout log, in plain words.

import { $, ask, count, h, hint, moment, show, state, table } from "./common.js";
import { link } from "./actions.js";

/** Number of entries of each log that the page shows. */
const ENTRIES_MAX = 200;

/** These requests are in the operator log, but change nothing. */
const DRY_RUNS = ["POST /v1/alerts/dry-run", "POST /v1/alerts/preview"];

/** What each request does, by its method and its path after /v1/. Each `{name}` stands for a segment of the path. */
const REQUESTS = {
  "POST audit/accept": "Accept missing events",
  "POST audit/close": "Close streams in the audit",
  "POST descriptions": "Change rules, receivers, series or labels",
  "POST directories": "Record what a directory sets",
  "POST erasures": "Erase stored events",
  "POST alerts/test": "Send a sample alert",
  "POST alerts/ack": "Acknowledge an alert",
  "POST alerts/silences": "Silence alerts",
  "DELETE alerts/silences/{id}": "End a silence",
  "POST operators": "Add an operator",
  "DELETE operators/{name}": "Remove the operator {name}",
  "POST join-tokens": "Create a join token",
  "DELETE join-tokens/{id}": "Revoke the join token {id}",
  "DELETE gateways/{gateway}": "Remove the gateway {gateway}",
  "POST gateways/{gateway}/approve": "Approve the gateway {gateway}",
  "POST gateways/{gateway}/revoke": "Revoke the gateway {gateway}",
  "POST gateways/{gateway}/replace": "Replace the machine of {gateway}",
  "POST gateways/{gateway}/set": "Change the gateway {gateway}",
  "POST gateways/{gateway}/devices/{device}/commands": "Send a command to {device} on {gateway}",
  "POST gateways/{gateway}/requests": "Send a request to {gateway}",
  "POST device-lists": "Store a list of devices",
  "POST device-configs": "Set the configuration of devices",
  "POST device-configs/unset": "Unset the configuration of devices",
  "POST documents": "Store a configuration",
  "POST rollouts": "Create a rollout",
  "POST rollouts/{rollout}/start": "Start the rollout {rollout}",
  "POST rollouts/{rollout}/pause": "Pause the rollout {rollout}",
  "POST rollouts/{rollout}/resume": "Resume the rollout {rollout}",
  "POST rollouts/{rollout}/abort": "Abort the rollout {rollout}",
  "POST rollouts/{rollout}/approve": "Approve the next wave of {rollout}",
  "POST rollouts/{rollout}/pass": "End the current wave of {rollout} early",
  "POST rollouts/{rollout}/retire": "Stop adding new gateways to {rollout}",
  "POST models/{model}/versions": "Publish a version of {model}",
  "POST models/{model}/assign": "Assign {model} to gateways",
  "POST models/{model}/rollouts": "Create a rollout of {model}",
  "POST replays": "Start a replay",
  "DELETE replays/{id}": "Stop the replay {id}",
  "POST trigger/consume": "Start a replay",
  "DELETE trigger/consume": "Stop a replay",
};

/**
 * What each kind of entry in the rollout log means. `{wave}` stands for the number of its wave.
 * @type {Values}
 */
const STEPS = {
  begun: "Began this log",
  moved: "Moved to another cluster",
  claimed: "Took charge of the rollouts",
  created: "Created the rollout",
  enrolled: "Added gateways",
  started: "Started the first wave",
  advanced: "Started wave {wave}",
  approved: "Approved wave {wave}",
  passed: "Ended wave {wave} early",
  paused: "Paused the rollout",
  resumed: "Resumed the rollout",
  retired: "Stopped adding new gateways",
  soaking: "Began the wait after a wave",
  aborted: "Aborted the rollout",
  completed: "Completed the rollout",
  reported: "Recorded the results of gateways",
  absent: "Stopped waiting for offline gateways",
  departed: "Removed gateways",
  assigned: "Assigned a configuration",
  labeled: "Recorded the labels of gateways",
  "assigned-model": "Assigned a model",
};

/** @type {OpenPage} */
export function changes(view) {
  /** @type {(id: string, title: string) => Child} */
  const part = (id, title) => h("section", {}, h("h2", {}, title, h("small", {}, " newest first")), h("div", { id }));
  show(view, part("requests", "Changes by operators"), part("steps", "Steps of rollouts"));
  const [requests, steps] = [$("requests"), $("steps")];
  const look = async () => {
    const [{ items }, { lines, truncated }] = await Promise.all([
      ask(`/v1/operator-log?limit=${ENTRIES_MAX}`),
      ask(`/v1/rollout-log?limit=${ENTRIES_MAX}`),
    ]);
    const rows = items.filter(({ request }) => !DRY_RUNS.includes(request)).map(requestRow);
    const columns = [["Time"], ["Changed by"], ["Change", "wide"], ["Result"]];
    show(
      requests,
      table("Changes by operators", columns, rows, "No changes yet."),
      items.length === ENTRIES_MAX && hint("“tidegate operators log --limit 10000” lists older ones."),
    );
    show(steps, stepTable(lines), (truncated || lines.length === ENTRIES_MAX) && hint("Older steps are not listed."));
  };
  return { look };
}

/** @param {Api["OperatorLogEntry"]} _ */
function requestRow({ at, by, from, request, status, what }) {
  const result = status < 400 ? state("ok", "done") : state("bad", status < 500 ? "rejected" : "failed");
  return [
    moment(at),
    [by, h("div", { class: "soft" }, from)],
    [inWords(request), what && h("div", { class: "soft" }, details(what))],
    result,
  ];
}

/**
 * Puts a method and a path into words. For a request that is not in `REQUESTS`, the words are those of the path.
 * @param {string} request
 */
function inWords(request) {
  const [method, path = ""] = request.split(" ");
  const segments = path.replace(/^(\/v1)?\//, "").split("/");
  for (const [template, text] of Object.entries(REQUESTS)) {
    const [wantedMethod, ...wanted] = template.split(/[ /]/);
    const fits = wanted.every((segment, at) => segment.startsWith("{") || segment === segments[at]);
    if (wantedMethod !== method || wanted.length !== segments.length || !fits) continue;
    const words = text.split(/({\w+})/);
    return words.map((word) => (word.startsWith("{") ? named(word, segments[wanted.indexOf(word)]) : word));
  }
  return `${method === "DELETE" ? "Remove from" : "Change"} ${segments.map(decoded).join(" › ")}`;
}

/**
 * Renders the name that a placeholder stands for, as a link if it has a page.
 * @param {string} placeholder
 * @param {string} segment
 */
function named(placeholder, segment) {
  const page = { "{gateway}": "gateways", "{rollout}": "rollouts" }[placeholder];
  return page ? link(page, decoded(segment)) : decoded(segment);
}

/** @param {string} segment */
function decoded(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    // The log cuts a long path.
    return segment;
  }
}

/**
 * Returns the details of a change. Some are the request's JSON, which becomes "groups: north, south".
 * @param {string} what
 */
function details(what) {
  /** @type {(value: unknown, separator?: string) => string} */
  const plain = (value, separator = ", ") => {
    if (value === null || typeof value !== "object") return String(value) || "none";
    // An empty map changes nothing, but an empty list replaces the old one.
    const given = Object.entries(value).filter(([, part]) => JSON.stringify(part) !== "{}");
    const fields = given.map(([name, part]) => `${name.replaceAll("_", " ")}: ${plain(part)}`);
    return (Array.isArray(value) ? value.map((part) => plain(part)) : fields).join(separator) || "none";
  };
  try {
    const request = JSON.parse(what);
    return typeof request === "object" ? plain(request, "; ") : what;
  } catch {
    return what;
  }
}

/**
 * Renders entries of the rollout log as a table.
 * @param {Api["RolloutLogEntry"][]} lines
 */
export function stepTable(lines) {
  /** @param {Api["RolloutLogEntry"]} line */
  const row = (line) => ({
    key: String(line.number),
    cells: [
      moment(line.at),
      line.is_automatic ? h("span", { title: line.by }, "Tidegate") : line.by,
      [
        (STEPS[line.what] ?? line.what).replace("{wave}", String((line.wave ?? 0) + 1)),
        line.rejected && h("div", { class: "soft" }, `rejected: ${line.rejected}`),
      ],
      line.rollout ? link("rollouts", line.rollout) : "–",
      line.gateways ? count(line.gateways, "gateway") : "–",
      line.reason || "–",
    ],
  });
  const columns = [["Time"], ["Changed by"], ["Change"], ["Rollout"], ["Gateways"], ["Reason", "wide"]];
  return table("Steps of rollouts", columns, lines.map(row), "No rollouts yet.");
}
