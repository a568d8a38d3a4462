// The form for a new alert rule. It tries the rule on the stored events before it saves it.

import { ask, count, duration, h, hint, moment, number, state } from "./common.js";
import { confirm, field, nameOf, notes } from "./actions.js";

/** The cloud ends a dry run after 45 seconds, and then counts the series. */
const DRY_RUN_PATIENCE_MS = 70e3;

/** Maximum length of a rule's name. */
const NAME_MAX = 32;

/** Number of past episodes that the form lists. */
const EPISODES_SHOWN = 3;

const CONDITIONS = { above: "is above", below: "is below", equals: "equals", silent: "is silent" };
const SEVERITIES = { warning: "warning", critical: "critical", info: "info" };

/**
 * @param {string} label
 * @param {string} name
 * @param {Values} options
 */
const choice = (label, name, options) =>
  h(
    "label",
    {},
    `${label} `,
    h(
      "select",
      { name },
      Object.entries(options).map(([value, text]) => h("option", { value }, text)),
    ),
  );

/**
 * Opens the form, filled in for a device if there is one.
 * @param {{ gateway?: string, device?: string, series?: { name: string }[] }} [about]
 */
export function addRule({ gateway, device, series = [] } = {}) {
  const names = series.map(({ name }) => h("option", { value: name }));
  const fields = h(
    "div",
    { class: "pairs" },
    field("Series", { name: "series", value: series[0]?.name, list: "series-names" }),
    choice("Condition", "condition", CONDITIONS),
    field("Value", { name: "limit", required: true }),
    field("For, in minutes", { name: "minutes", type: "number", min: 0, step: "any", value: 5, required: true }),
    field("Device", { name: "device", value: device || "*", required: true }),
    field("Gateway", { name: "gateway", value: nameOf(gateway) || "*", required: true }),
    field("Name of the rule", { name: "name", pattern: "[a-z0-9\\-]+", maxlength: NAME_MAX, required: true }),
    choice("Severity", "severity", SEVERITIES),
    h("datalist", { id: "series-names" }, names),
  );
  /** @type {(name: string) => HTMLInputElement} */
  const input = (name) => fields.querySelector(`[name=${name}]`);
  input("name").title = "Lower-case letters, digits and -";
  let suggested = "";
  const adapt = () => {
    const isSilence = input("condition").value === "silent";
    input("limit").disabled = isSilence;
    input("series").required = !isSilence;
    if (input("name").value !== suggested) return;
    suggested = suggestName([input("device").value, input("series").value], input("condition").value);
    input("name").value = suggested;
  };
  fields.addEventListener("input", (event) => event.target === input("name") || adapt());
  adapt();
  confirm({
    title: device ? `Alert for ${device}` : "Add an alert rule",
    text: "In the names of series and device, and in the ID of a gateway, * matches any characters.",
    fields: [fields],
    preview: { label: "Try on the last week", run: (values) => tryRule(ruleOf(values)) },
    label: "Save the rule",
    send: (values) => save(ruleOf(values)),
  });
}

/**
 * Returns a name such as "pump-pressure-above".
 * @param {string[]} subjects
 * @param {string} condition
 */
function suggestName(subjects, condition) {
  const text = subjects.join(" ").toLowerCase();
  const words = text.slice(0, NAME_MAX - condition.length - 1).match(/[a-z0-9]+/g) ?? [];
  return [...words, condition].join("-");
}

/**
 * @param {Values} values
 * @returns {Api["Rule"]}
 */
function ruleOf({ name, series, condition, limit, minutes, device, gateway, severity }) {
  const rule = {
    name,
    gateway,
    device,
    series: series || undefined,
    for_ms: Math.round(Number(minutes) * 60e3),
    severity: /** @type {Api["AlertSeverity"]} */ (severity),
    enabled: true,
  };
  if (condition === "silent") return { ...rule, when: "silent" };
  if (condition === "equals") return { ...rule, when: "value", equals: limit };
  if (limit === "" || !Number.isFinite(Number(limit)))
    throw new Error(`The value “${limit}” is not a number. Write it like -15.5.`);
  return { ...rule, when: "value", [condition]: Number(limit) };
}

/**
 * Fails if a rule has this name, because saving would replace that rule.
 * @param {string} name
 * @param {Api["Rule"][]} rules
 */
function requireNewName(name, rules) {
  if (rules.some((rule) => rule.name === name)) throw new Error(`The rule ${name} exists. Choose another name.`);
}

/** @param {Api["Rule"]} rule */
async function tryRule(rule) {
  // This list also has the default rules.
  const { items } = await ask("/v1/alerts/rules");
  const existing = items.map((item) => item.rule);
  requireNewName(rule.name, existing);
  try {
    return outcome(await ask("/v1/alerts/dry-run", { rules: [rule] }, "POST", DRY_RUN_PATIENCE_MS));
  } catch (error) {
    // A cloud whose history is off or busy can still save the rule.
    if (error.status !== 404 && error.status < 500 && error.status !== 0) throw error;
    return notes(`The rule could not be tried: ${error.message}`);
  }
}

/** @param {Api["DryRun"]} _ */
function outcome({ from_ms, to_ms, events, items: [{ episodes, devices, total_ms, longest }], warnings }) {
  const result = episodes
    ? state(
        "warn",
        `It would have fired ${count(episodes, "time")} for ${count(devices, "device")}, ${duration(total_ms / 1000)} in all`,
      )
    : state("off", "It would not have fired");
  /** @param {Api["PastEpisode"]} _ */
  const item = ({ episode, duration_ms }) =>
    h("li", {}, moment(episode.since), `, for ${duration(duration_ms / 1000)}: ${episode.device}: ${episode.summary}`);
  return [
    h("p", {}, result),
    episodes > 0 && h("ul", { "aria-label": "The longest alerts" }, longest.slice(0, EPISODES_SHOWN).map(item)),
    hint(`Tried on ${number(events)} stored events, from `, moment(from_ms), " to ", moment(to_ms), "."),
    notes(...warnings),
  ];
}

/** @param {Api["Rule"]} rule */
async function save(rule) {
  const { version, rules } = await ask("/v1/descriptions");
  requireNewName(rule.name, rules);
  const { warnings } = await ask("/v1/descriptions", { version, rules: [...rules, rule] });
  return [h("p", {}, state("ok", `Saved ${rule.name}.`), " Gateways get it when they are online."), notes(...warnings)];
}
