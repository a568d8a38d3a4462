// The page with the alert rules and the receivers.

import { ask, find, duration, h, number, show, state, table } from "./common.js";
import {
  FOR_ADMINS,
  FOR_OPERATORS,
  button,
  confirm,
  explain,
  ifMayChange,
  labelText,
  nameOf,
  notes,
  onAction,
} from "./actions.js";
import { cached } from "./alert-forms.js";
import { GETS, addReceiver, changeReceiver, removeReceiver, testReceiver, withGatewayName } from "./receiver.js";
import {
  addRule,
  changeRule,
  isAboutReadings,
  listRules,
  removeRule,
  tryRule,
  selectsServer,
  watchedText,
} from "./rule.js";

/**
 * Returns the handler of a `rowButton`.
 * @param {(name: string) => unknown} open
 */
export const withName = (open) => async (/** @type {HTMLElement} */ target) => {
  try {
    await open(target.dataset.name ?? "");
  } catch (error) {
    confirm({ title: "That failed", text: explain(error) });
  }
};

/** @type {(action: string, label: string, name: string, more?: Attributes) => HTMLElement} */
export const rowButton = (action, label, name, more) =>
  button(action, label, { "data-name": name, "aria-label": `${label} ${name}`, ...more });

/** @param {Child} text */
export const remark = (text) => h("small", { class: "tags" }, text);

/**
 * Renders the receivers of a rule, and marks those that fail.
 * @param {string[]} names
 * @param {Status["alerts"]} alerts
 */
export function told(names, alerts) {
  if (!names.length) return state("warn", "nobody");
  const failing = alerts instanceof Error ? [] : alerts.receivers.filter(({ error }) => error).map(({ name }) => name);
  return names.map((name, at) => [
    at > 0 && ", ",
    failing.includes(name) ? state("bad", `${name} (failing)`) : h("span", { class: "name" }, name),
  ]);
}

/** @type {OpenPage} */
export function rules(view) {
  /** @type {(id: string, title: string, add: HTMLElement) => HTMLElement} */
  const part = (id, title, add) =>
    h("section", {}, h("div", { class: "tools" }, h("h2", {}, title), add), h("div", { id, class: "settings" }));
  const receiverPart = part("receivers", "Receivers", button("add-receiver", "Add a receiver…", FOR_ADMINS));
  const rulePart = part("rules", "Rules", button("rule", "Add a rule…", FOR_OPERATORS));
  const page = h("div", {}, receiverPart, rulePart);
  view.append(page);
  onAction(page, {
    rule: () => addRule(),
    "change-rule": withName(changeRule),
    "try-rule": withName(tryRule),
    "remove-rule": withName(removeRule),
    "reset-rule": withName(removeRule),
    "add-receiver": addReceiver,
    "change-receiver": withName(changeReceiver),
    "test-receiver": withName(testReceiver),
    "remove-receiver": withName(removeReceiver),
  });
  const loadRules = cached(listRules);
  /** @param {Status} status */
  const look = async ({ alerts }) => {
    if (alerts instanceof Error) throw alerts;
    const settings = document.body.dataset.role === "admin" ? (await ask("/v1/alerts/receivers")).items : null;
    const { items, warnings } = await loadRules();
    show(find(receiverPart, ":scope > :last-child"), receiverTable(alerts.receivers, settings, items));
    const columns = [["Rule"], ["Condition", "wide"], ["Severity"], ["Watches"], ["Tells"], ...ifMayChange(["Action"])];
    const rows = items.map((item) => ruleRow(item, alerts));
    show(find(rulePart, ":scope > :last-child"), notes(...warnings), table("Rules", columns, rows));
  };
  return { look };
}

/** @param {Api["GatewayNames"]} _ */
const gatewayList = ({ count, names }) =>
  names.map(nameOf).join(", ") + (count > names.length ? ` and ${number(count - names.length)} more` : "");

/** @param {Api["RuleStatus"]} status */
function watches(status) {
  const { rule, watched } = status;
  if (!rule.enabled) return state("off", "turned off");
  if (!watched) return state("off", "unknown");
  if (!watched.count && !selectsServer(rule)) return state("warn", "nothing");
  const text = (watched.is_partial ? "at least " : "") + watchedText(status);
  if (watched.unjudged) return state("warn", `${text}, ${number(watched.unjudged)} without a value`);
  return h("span", { class: "name" }, text);
}

/**
 * @param {Api["RuleStatus"]} status
 * @param {Api["Alerts"]} alerts
 */
function ruleRow(status, alerts) {
  const { rule, condition, has_default, is_set, lacking, local_on, receivers, watched } = status;
  const isLocal = local_on.count > 0;
  const buttons = [
    rowButton("change-rule", "Change…", rule.name),
    isAboutReadings(rule.when) && rowButton("try-rule", "Try", rule.name),
    is_set && has_default && rowButton("reset-rule", "Reset…", rule.name),
    !has_default && rowButton("remove-rule", "Remove…", rule.name),
  ];
  const cells = [
    [h("span", { class: "name" }, rule.name), has_default && remark(is_set ? "default, changed" : "default")],
    [condition, isLocal && remark(`set in the configuration of ${gatewayList(local_on)}`)],
    h("b", { class: rule.severity }, rule.severity),
    [watches(status), lacking.count > 0 && h("div", {}, state("busy", `not yet on ${gatewayList(lacking)}`))],
    watched?.count ? told(receivers, alerts) : "–",
    ...ifMayChange(isLocal ? "–" : h("div", { class: "actions" }, buttons)),
  ];
  return { key: isLocal ? undefined : rule.name, cells };
}

/** @param {Api["ReceiverSettings"]} _ */
function settingsCells({ receiver: { url, to, format, severity, labels, repeat_ms }, has_token, has_ca }) {
  const facts = [format, has_token && "with a token", has_ca && "with its own CA"];
  const limits = [labelText(withGatewayName(labels)), repeat_ms && `again every ${duration(repeat_ms / 1000)}`];
  return [
    [h("span", { class: "id" }, to.join(", ") || url), remark(facts.filter(Boolean).join(", "))],
    [format === "heartbeat" ? "heartbeats" : GETS[severity], remark(limits.filter(Boolean).join(", "))],
  ];
}

/**
 * @param {Api["ReceiverState"][]} states
 * @param {Api["ReceiverSettings"][] | null} settings Only an administrator may read them.
 * @param {Api["RuleStatus"][]} allRules
 */
function receiverTable(states, settings, allRules) {
  const rows = states.map(({ name, error, waiting, dropped }) => {
    const saved = settings?.find(({ receiver }) => receiver.name === name);
    const isTold = allRules.some(({ receivers }) => receivers.includes(name));
    const buttons = [
      rowButton("change-receiver", "Change…", name, FOR_ADMINS),
      rowButton("test-receiver", "Send a sample…", name),
      rowButton("remove-receiver", "Remove…", name, FOR_ADMINS),
    ];
    const health = [
      error ? [state("bad", "failing"), `: ${error}`] : state(isTold ? "ok" : "off", "no errors"),
      !isTold && saved?.receiver.format !== "heartbeat" && remark("no rule is known to tell it"),
      waiting + dropped > 0 && remark(`${number(waiting)} waiting, ${number(dropped)} dropped`),
    ];
    const details = saved ? settingsCells(saved) : ["–", "–"];
    const actions = ifMayChange(h("div", { class: "actions" }, buttons));
    return { key: name, cells: [name, ...(settings ? details : []), health, ...actions] };
  });
  const details = settings ? [["Sends to", "wide"], ["Gets"]] : [];
  const columns = [["Name"], ...details, ["State", "wide"], ...ifMayChange(["Action"])];
  return table("Receivers", columns, rows, "Nobody is told about alerts until an administrator adds a receiver.");
}
