// The dialogs that add, change, try and remove an alert rule.

import { ask, count, find, duration, h, hint, moment, number, state } from "./common.js";
import { confirm, field, nameOf, notes } from "./actions.js";
import {
  NAME_MAX,
  PATIENCE_MS,
  choice,
  editing,
  enableFields,
  inputOf,
  labelsField,
  minutesField,
  moreFields,
  nameField,
  parseLabels,
  parseMinutes,
  previewThenSave,
  replace,
} from "./alert-forms.js";

/** Number of past episodes that the form lists. */
const EPISODES_SHOWN = 3;

/** The conditions that are limits of a value. Each other one is a value of `when`. */
const LIMITS = /** @type {const} */ (["above", "below", "equals"]);
const CONDITIONS = {
  above: "is above",
  below: "is below",
  equals: "equals",
  silent: "is silent",
  alarm: "model alarm",
  offline: "gateway offline",
  unhealthy: "server or gateway unhealthy",
  gap: "events missing",
};
const SEVERITIES = { warning: "warning", critical: "critical", info: "info" };

const TRY = "Try on the last week";
const ON_GATEWAYS = "Gateways get the change when they are online.";

/** @param {string} when */
export const isAboutReadings = (when) => ["value", "silent", "alarm"].includes(when);
/** @param {Api["Rule"]} _ */
export const selectsServer = ({ when, gateway, group, labels }) =>
  when === "unhealthy" && gateway === "*" && !group && !labels;
/** @param {string} condition */
const whenOf = (condition) =>
  /** @type {Api["When"]} */ (LIMITS.some((key) => key === condition) ? "value" : condition);

export const listRules = () => ask("/v1/alerts/rules", /** @type {never} */ (undefined), "GET", PATIENCE_MS);

/**
 * Returns a rule of the fleet as it is now, which may be a default one.
 * @param {string} name
 */
async function findRule(name) {
  const { items } = await listRules();
  return items.find(({ rule, local_on }) => rule.name === name && !local_on.count);
}

/** @param {string} name */
async function requireRule(name) {
  const status = await findRule(name);
  if (!status) throw new Error(`The rule ${name} no longer exists.`);
  return status;
}

/**
 * Opens the form, filled in for a device if there is one.
 * @param {{ gateway?: string, device?: string, series?: Series[] }} [about]
 */
export function addRule({ gateway, device, series = [] } = {}) {
  const fields = ruleFields({ when: "value", gateway, device, series: series[0]?.name, for_ms: 5 * 60e3 });
  const name = inputOf(fields, "name");
  let suggested = "";
  const suggest = () => {
    if (name.value !== suggested) return;
    const subjects = ["device", "series"].map((key) => inputOf(fields, key).value);
    suggested = suggestName(subjects, inputOf(fields, "condition").value);
    name.value = suggested;
  };
  fields.addEventListener("input", (event) => event.target === name || suggest());
  suggest();
  suggestSeries(fields, series);
  openForm(device ? `Alert for ${device}` : "Add an alert rule", fields);
}

/** @param {string} name */
export async function changeRule(name) {
  const status = await requireRule(name);
  openForm(`Change the rule ${name}`, ruleFields(status.rule), status);
}

/** @param {string} name */
export function tryRule(name) {
  const run = async () => {
    const { rule } = await requireRule(name);
    const tried = await dryRun({ ...rule, enabled: true });
    return [tried.outcome, notes(...tried.warnings)];
  };
  confirm({ title: `The rule ${name} in the last week`, text: "This changes nothing.", preview: { label: TRY, run } });
}

/**
 * Removes a rule, or the changes to a default one.
 * @param {string} name
 */
export async function removeRule(name) {
  const { rule, has_default } = await requireRule(name);
  const propose = async () => ({
    change: await changeOf(rule),
    done: has_default ? `The default rule ${name} applies again.` : `Removed ${name}.`,
    next: isAboutReadings(rule.when) && ON_GATEWAYS,
  });
  const label = has_default ? "Reset the rule" : "Remove the rule";
  const text = has_default ? "It gets its default settings back." : "To keep it for later, change its state to off.";
  confirm({ title: `${label} ${name}`, text, label, danger: !has_default, ...previewThenSave("Check", propose) });
}

/** @type {(stored?: Api["Rule"], rule?: Api["Rule"]) => Promise<AlertsProposal["change"]>} */
async function changeOf(stored, rule) {
  const { version, rules } = await ask("/v1/descriptions");
  return { version, rules: replace("rule", rules, stored, rule) };
}

/**
 * @param {string} title
 * @param {HTMLElement} fields
 * @param {Api["RuleStatus"]} [old]
 */
function openForm(title, fields, old) {
  const parse = editing(old?.rule, fields, ruleOf);
  /** @type {(values: Values) => Promise<AlertsProposal>} */
  const propose = async (values) => {
    const rule = parse(values);
    if (!old && (await findRule(rule.name))) throw new Error(`The rule ${rule.name} exists. Choose another name.`);
    return {
      change: await changeOf(old?.is_set ? old.rule : undefined, rule),
      dryRun: rule.enabled && isAboutReadings(rule.when) ? () => dryRun(rule) : undefined,
      done: `Saved ${rule.name}.`,
      next: isAboutReadings(rule.when) && ON_GATEWAYS,
    };
  };
  const watches = old?.watched?.count ?? 0;
  const text = [
    old && watches > 1 && h("b", {}, `A change applies to all ${watchedText(old)} that it watches. `),
    "In names, and in the ID of a gateway, * matches any characters.",
  ];
  const steps = previewThenSave(!old || isAboutReadings(old.rule.when) ? TRY : "Check", propose);
  confirm({ title, text, fields: [fields], label: "Save the rule", ...steps });
}

/** @param {Api["RuleStatus"]} _ */
export function watchedText({ rule, watched }) {
  const total = watched?.count ?? 0;
  if (!isAboutReadings(rule.when)) return count(total, "gateway") + (selectsServer(rule) ? " and the server" : "");
  return rule.when === "silent" && !rule.series ? count(total, "device") : `${number(total)} series`;
}

/**
 * Offers the names that a rule needs, each with the label that people know. Without `series`, it takes those of the
 * first page of devices.
 * @param {HTMLElement} fields
 * @param {Series[]} series
 */
async function suggestSeries(fields, series) {
  const page = series.length ? null : await ask("/v1/devices").catch(() => null);
  const all = page?.items.flatMap((device) => device.series) ?? series;
  const options = new Map(all.map(({ name, label }) => [name, h("option", { value: name, label })]));
  find(fields, "datalist").append(...options.values());
}

/** @param {Partial<Api["Rule"]>} rule */
function ruleFields(rule) {
  const [first = "above", ...further] = LIMITS.filter((key) => rule[key] !== undefined);
  const main = [
    field("Series", { name: "series", value: rule.series, list: "series-names" }),
    choice("Condition", "condition", CONDITIONS, rule.when === "value" ? first : rule.when),
    field("Value", { name: "limit", value: rule[first], required: true }),
    minutesField("For, in minutes", "minutes", rule.for_ms),
    field("Device", { name: "device", value: rule.device || "*", required: true }),
    field("Gateway", { name: "gateway", value: nameOf(rule.gateway ?? "") || "*", required: true }),
    nameField("Name of the rule", rule.name),
    choice("Severity", "severity", SEVERITIES, rule.severity),
    rule.name && choice("State", "enabled", { true: "on", false: "off" }, String(rule.enabled)),
  ];
  const more = [
    LIMITS.map((key) => field(`Or ${key}`, { name: key, value: key !== first && rule[key] })),
    field("Hysteresis", { name: "hysteresis", value: rule.hysteresis }),
    field("Only while", { name: "while", value: whileText(rule.while), placeholder: "running=true, or flow>2" }),
    field("Of another device", { name: "whileDevice", value: rule.while?.device }),
    field("Only in the group", { name: "group", value: rule.group }),
  ];
  const hasMore = Boolean(further.length || rule.hysteresis || rule.while || rule.group || rule.labels);
  const fields = h(
    "div",
    {},
    h("div", { class: "pairs" }, main),
    moreFields(hasMore, h("div", { class: "pairs" }, more), labelsField("kind=freezer", rule.labels)),
    h("datalist", { id: "series-names" }),
  );
  inputOf(fields, "condition").addEventListener("change", () => adaptToCondition(fields));
  adaptToCondition(fields);
  return fields;
}

/** @param {HTMLElement} fields */
function adaptToCondition(fields) {
  const condition = inputOf(fields, "condition").value;
  const when = whenOf(condition);
  const isValue = when === "value";
  enableFields(fields, {
    ...Object.fromEntries(LIMITS.map((key) => [key, isValue && key !== condition])),
    limit: isValue,
    hysteresis: isValue,
    while: isValue,
    whileDevice: isValue,
    series: isValue || when === "silent",
    device: isAboutReadings(when),
  });
  find(fields, "details").hidden = !fields.querySelector("details label:not([hidden])");
  inputOf(fields, "series").required = isValue;
  inputOf(fields, "minutes").placeholder = isValue ? "0" : when === "silent" ? "60" : "5";
}

/**
 * @param {Values} values
 * @returns {Api["Rule"]}
 */
function ruleOf(values) {
  const limits = { ...values, [values.condition]: values.limit };
  return {
    name: values.name,
    when: whenOf(values.condition),
    gateway: values.gateway ?? "*",
    group: values.group || undefined,
    labels: parseLabels(values.labels),
    device: values.device ?? "*",
    series: values.series || undefined,
    above: parseNumber(limits.above),
    below: parseNumber(limits.below),
    equals: limits.equals || undefined,
    hysteresis: parseNumber(values.hysteresis),
    while: parseWhile(values.while, values.whileDevice),
    for_ms: parseMinutes(values.minutes),
    severity: /** @type {Api["AlertSeverity"]} */ (values.severity),
    enabled: values.enabled !== "false",
  };
}

/** @param {Api["Precondition"]} [precondition] */
function whileText(precondition) {
  if (!precondition) return "";
  const { series, above, below, equals } = precondition;
  if (equals) return `${series}=${equals}`;
  return typeof above === "number" ? `${series}>${above}` : `${series}<${below}`;
}

/**
 * @param {string} [text]
 * @param {string} [device]
 * @returns {Api["Precondition"] | undefined}
 */
function parseWhile(text, device) {
  if (!text) return undefined;
  const [, series, sign, value] = text.match(/^(.*[^\s=<>!])\s*([=<>])\s*([^=<>]+)$/) ?? [];
  if (!series || !value) throw new Error(`“${text}” is no condition. Write it like running=true or flow>2.`);
  const limit = sign === "=" ? { equals: value } : { [sign === ">" ? "above" : "below"]: parseNumber(value) };
  return { device: device || undefined, series, ...limit };
}

/** @param {string} [text] */
function parseNumber(text) {
  if (!text) return undefined;
  // Before three digits, a comma may also separate thousands.
  const value = Number(text.replace(/,(?=\d{1,2}$)/, "."));
  if (!Number.isFinite(value)) throw new Error(`The value “${text}” is not a number. Write it like -15.5.`);
  return value;
}

/** @param {Api["Rule"]} rule */
async function dryRun(rule) {
  try {
    const result = await ask("/v1/alerts/dry-run", { rules: [rule] }, "POST", PATIENCE_MS);
    return { outcome: outcome(result), warnings: result.warnings };
  } catch (error) {
    // A cloud whose history is off or busy can still save the rule.
    if (error.status !== 404 && error.status < 500 && error.status !== 0) throw error;
    return { warnings: [`The rule could not be tried: ${error.message}`] };
  }
}

/** @param {Api["DryRun"]} _ */
function verdict({ events, is_cut_short, is_partial, items: [{ episodes, devices, total_ms }] }) {
  if (episodes) {
    const times = `${count(episodes, "time")} for ${count(devices, "device")}`;
    const orMore = is_partial ? ", and perhaps more often" : "";
    return state("warn", `It would have fired ${times}, ${duration(total_ms / 1000)} in all${orMore}`);
  }
  if (is_cut_short) return state("off", "Unknown: the trial stopped early");
  if (!events) return state("off", "Unknown: there are no events to try it on");
  if (is_partial) return state("off", "Unknown: it did not fire in the trial, but that lacks events");
  return state("off", "It would not have fired");
}

/** @param {Api["DryRun"]} trial */
function outcome(trial) {
  const { from_ms, to_ms, events } = trial;
  const [{ episodes, longest }] = trial.items;
  /** @param {Api["PastEpisode"]} _ */
  const item = ({ episode, duration_ms }) =>
    h("li", {}, moment(episode.since), `, for ${duration(duration_ms / 1000)}: ${episode.device}: ${episode.summary}`);
  return [
    h("p", {}, verdict(trial)),
    episodes > 0 && h("ul", { "aria-label": "The longest alerts" }, longest.slice(0, EPISODES_SHOWN).map(item)),
    hint(`Tried on ${number(events)} stored events, from `, moment(from_ms), " to ", moment(to_ms), "."),
  ];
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
