// The dialogs that name sites, devices and series, set units, and hide series.

import { ask, find, count, groups, h, hint } from "./common.js";
import { confirm, explain, field, nameOf, notes } from "./actions.js";
import { withKey } from "./series-tables.js";

/** The number of series that one dialog shows. */
const SERIES_MAX = 48;
/** A range without readings, so that the cloud lists a device's series without drawing them. */
const NO_TIME = { from: "1990-01-01T00:00:00Z", to: "1990-02-01T00:00:00Z" };

/** Returns a function that posts a change. One that ends a watch is saved only when it is sent a second time. */
function saver() {
  let refused = "";
  return async (/** @type {object} */ change) => {
    try {
      /** @type {{ warnings: string[] }} */
      const { warnings } = await ask(`/v1/descriptions?confirm=${refused === JSON.stringify(change)}`, change);
      return warnings.length > 0 && ["Saved.", notes(...warnings)];
    } catch (error) {
      if (error.status !== 428) throw error;
      refused = JSON.stringify(change);
      throw new Error(`Not saved: ${error.message}. Press Save again to accept that.`);
    }
  };
}

/** @param {string} id */
export function nameGateway(id) {
  confirm({
    title: `Rename ${nameOf(id)}`,
    text: `Pages, notifications and records show this name, and commands take it. The ID stays ${id}.`,
    label: "Save",
    fields: [field("Name", { name: "name", value: nameOf(id), placeholder: id })],
    send: async ({ name }) => {
      await ask(`/v1/gateways/${encodeURIComponent(id)}/set`, { name: name.trim() || id });
    },
  });
}

/**
 * Opens the dialog for one device, with its series that contain `search`.
 * @param {NamedDevice} device
 * @param {string} search
 */
export async function nameDevice({ gateway, device, labels }, search) {
  const query = new URLSearchParams({ gateway, device, name: search, hidden: "true", ...NO_TIME });
  const series = [];
  let total = 1;
  for (let offset = 0; offset < Math.min(total, SERIES_MAX);) {
    const page = await ask(`/v1/series?${query}&offset=${offset}`).catch(showFailure);
    if (!page) return;
    series.push(...page.series.filter((one) => one.unit_until_ms === null));
    total = page.total;
    offset += page.page;
  }
  openDialog([{ gateway, device, labels, series, total }]);
}

/**
 * Opens the dialog for devices of the list, whose present page has the parameters `query`.
 * @param {NamedDevice[]} devices
 * @param {string} query
 */
export async function nameDevices(devices, query) {
  if (devices.length === 1) return nameDevice(devices[0], "");
  const page = await ask(`/v1/devices?${query}&hidden=true`).catch(showFailure);
  if (!page) return;
  /** @param {NamedDevice} listed */
  const withHidden = (listed) => {
    const whole = page.items.find((one) => one.gateway === listed.gateway && one.device === listed.device) ?? listed;
    const others = listed.series.filter(({ name }) => !whole.series.some((one) => one.name === name));
    return { ...whole, series: [...whole.series, ...others] };
  };
  openDialog(devices.map(withHidden));
}

/** @type {(error: Failure) => null} */
function showFailure(error) {
  confirm({ title: "The names cannot be read", text: explain(error) });
  return null;
}

/**
 * Creates the field for one key of the series `name`. `values` has what the devices show today.
 * @param {string} name
 * @param {SeriesKey} key
 * @param {(string | boolean)[]} values
 */
function seriesField(name, key, values) {
  const isMixed = new Set(values).size > 1;
  const old = isMixed ? null : values[0];
  const attributes =
    key === "hidden" ? { type: "checkbox", checked: old } : { value: old, placeholder: isMixed && "differs" };
  const label = field({ label: "Shown as", unit: "Unit", hidden: "Hide" }[key], {
    name: `${key}:${name}`,
    ...attributes,
  });
  const input = find(label, "input");
  input.indeterminate = isMixed;
  const entry = {
    name,
    key,
    old,
    label,
    isEdited: false,
    value: () => (key === "hidden" ? input.checked : input.value.trim()),
  };
  for (const type of ["input", "change"]) input.addEventListener(type, () => (entry.isEdited = true));
  return entry;
}

/** @param {NamedDevice[]} devices */
function seriesRows(devices) {
  const all = devices.flatMap((device) => device.series);
  return [...groups(all, (series) => series.name)].map(([name, same]) => {
    const labels = same.map((series) => series.label ?? "");
    const units = same.map((series) => series.unit ?? "");
    const hidden = same.map((series) => series.is_hidden);
    return [seriesField(name, "label", labels), seriesField(name, "unit", units), seriesField(name, "hidden", hidden)];
  });
}

/** @param {NamedDevice} device */
const hasMoreSeries = (device) => device.total > device.series.length;

/**
 * Returns the patterns of the series `name`, on `devices` or on all.
 * @param {NamedDevice[]} devices
 * @param {string} name
 * @param {boolean} isForAll
 */
function targetsOf(devices, name, isForAll) {
  const having = devices.filter((device) => hasMoreSeries(device) || device.series.some((one) => one.name === name));
  if (name.includes("*") || (!isForAll && having.some(({ device }) => device.includes("*"))))
    throw new Error('Not saved: a name with * would also match others. Use "tidegate devices series set".');
  if (isForAll) return [{ gateway: "*", device: "*", series: name }];
  return having.map(({ gateway, device }) => ({ gateway, device, series: name }));
}

/**
 * Returns the labels that change if `devices` get `names`, by gateway and then by device.
 * @param {NamedDevice[]} devices
 * @param {string[]} names
 */
function labelChanges(devices, names) {
  // A device may have a name such as "constructor".
  const changes = Object.create(null);
  devices.forEach(({ gateway, device, labels }, at) => {
    if (names[at] !== (labels.name ?? "")) changes[gateway] = { ...changes[gateway], [device]: { name: names[at] } };
  });
  return changes;
}

/** @param {NamedDevice[]} devices */
function openDialog(devices) {
  const isOne = devices.length === 1;
  const nameFields = devices.map(({ gateway, device, labels }) => {
    const title = isOne ? "Name" : [device, nameOf(gateway)].filter(Boolean).join(" on ");
    return field(title, { name: "name", value: labels.name, placeholder: device });
  });
  const allRows = seriesRows(devices);
  const rows = allRows.slice(0, SERIES_MAX);
  const save = saver();
  /** @param {Values} values */
  const send = async ({ scope }) => {
    const names = nameFields.map((label) => find(label, "input").value.trim());
    const labels = labelChanges(devices, names);
    const isForAll = scope === "all";
    const edited = rows.flat().filter((entry) => entry.isEdited && (isForAll || entry.value() !== entry.old));
    if (isForAll && !edited.length)
      throw new Error("Type again what every device should get. Other fields stay as they are.");
    if (!edited.length) return save({ labels });
    let { version, series } = await ask("/v1/descriptions");
    for (const { name, key, value } of edited)
      for (const target of targetsOf(devices, name, isForAll)) series = withKey(series, target, key, value());
    return save({ version, series, labels });
  };
  const scopes = [
    h("option", { value: "these" }, isOne ? "This device" : `These ${devices.length} devices`),
    h("option", { value: "all" }, "Every device, also future ones"),
  ];
  const isPartial = allRows.length > rows.length || devices.some(hasMoreSeries);
  const seriesPart = rows.length > 0 && [
    rows.map((row) =>
      h(
        "fieldset",
        {},
        h("legend", {}, row[0].name),
        row.map((entry) => entry.label),
      ),
    ),
    isPartial && hint("There are more series. To edit one, search for it on its device's page first."),
    h("label", {}, "Apply the changes of series to ", h("select", { name: "scope" }, scopes)),
    hint("A unit converts no numbers. A hidden series is still stored and watched, and shows while it has an alert."),
  ];
  const namesPart = isOne
    ? nameFields
    : h("details", { open: devices.length <= 6 }, h("summary", {}, "The devices' names"), nameFields);
  confirm({
    title: `Names and units of ${isOne ? (devices[0].labels.name ?? devices[0].device) : count(devices.length, "device")}`,
    text: "Charts, notifications and records use them, also for the past.",
    label: "Save",
    fields: [h("div", { class: "naming" }, namesPart, seriesPart)],
    send,
  });
}
