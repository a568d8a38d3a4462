// The form for a month's record. The cloud makes the spreadsheet, with the same code as "tidegate export".

import { ask, bytes, h, hint, section, serverNow, show, state, timeFormat, timeZone } from "./common.js";
import { nameOf } from "./actions.js";

const MONTHS_OFFERED = 60;
/** The cloud gives up earlier. */
const PATIENCE_MS = 600e3;

const monthName = timeFormat({ month: "long", year: "numeric" });

/** @type {OpenPage} */
export function record(view, _, query) {
  const place = /** @type {HTMLSelectElement} */ (h("select", { name: "place", required: true }));
  const month = /** @type {HTMLSelectElement} */ (h("select", { name: "month" }));
  const send = h("button", { type: "submit" }, "Download");
  const answer = h("p", { id: "record-answer", role: "status" });
  const form = h(
    "form",
    { class: "tools record" },
    h("label", { class: "grow" }, "Site or group ", place),
    h("label", { class: "grow" }, "Month ", month),
    send,
  );
  view.append(
    section(
      "A month's record",
      h(
        "p",
        {},
        "A spreadsheet for an inspector: a summary, each alarm and who acknowledged it, and every hour's values.",
      ),
      form,
      answer,
      hint(`Its times are those of ${timeZone.replaceAll("_", " ")}. It has the names and groups of today.`),
    ),
  );

  let isBusy = false;
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (isBusy) return;
    isBusy = true;
    show(answer, state("busy", "Making the record…"), " A large group can take a few minutes.");
    const name = `record-${place.selectedOptions[0].text.replace(/[^\p{L}\p{M}\p{N}]+/gu, "-").toLowerCase()}-${month.value}.xlsx`;
    try {
      const file = await fetchRecord(
        `${place.value}&${new URLSearchParams({ month: month.value, time_zone: timeZone })}`,
      );
      saveFile(file, name);
      show(answer, state("ok", "Downloaded"), ` ${name} (${bytes(file.size)})`);
    } catch (error) {
      show(answer, state("bad", "No record"), `: ${error.message}`);
    }
    isBusy = false;
  });

  return {
    async look() {
      if (place.length) return;
      const gateways = await allGateways();
      if (place.length) return;
      show(month, monthOptions());
      show(place, placeOptions(gateways, query));
    },
  };
}

/**
 * Lets the browser save a file.
 * @param {Blob} file
 * @param {string} name
 */
export function saveFile(file, name) {
  const href = URL.createObjectURL(file);
  h("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60e3);
}

/** @param {string} query */
async function fetchRecord(query) {
  let response;
  try {
    response = await fetch(`/v1/record?${query}`, { cache: "no-store", signal: AbortSignal.timeout(PATIENCE_MS) });
    if (response.ok) return await response.blob();
  } catch {
    throw new Error("the connection broke off; try again");
  }
  const problem = await response.json().catch(() => ({}));
  throw new Error(problem.detail ?? `HTTP status ${response.status}`);
}

async function allGateways() {
  let page = await ask("/v1/gateways?limit=1000");
  const all = [...page.items];
  while (page.next) {
    page = await ask(`/v1/gateways?limit=1000&after=${encodeURIComponent(page.next)}`);
    all.push(...page.items);
  }
  return all;
}

/**
 * @param {{ gateway: string, groups: string[] }[]} gateways
 * @param {URLSearchParams} query
 */
function placeOptions(gateways, query) {
  /** @type {(label: string, kind: string, ids: string[], textOf: (id: string) => string) => Child} */
  const options = (label, kind, ids, textOf) => {
    // A link may name a gateway that was removed. History still has its readings.
    const sorted = [...new Set([...ids, ...query.getAll(kind)])];
    sorted.sort((one, other) => textOf(one).localeCompare(textOf(other), "en", { numeric: true }));
    /** @param {string} id */
    const option = (id) =>
      h("option", { value: `${kind}=${encodeURIComponent(id)}`, selected: query.get(kind) === id }, textOf(id));
    return sorted.length > 0 && h("optgroup", { label }, sorted.map(option));
  };
  const ids = gateways.map(({ gateway }) => gateway);
  const groups = gateways.flatMap((gateway) => gateway.groups);
  return [options("Groups", "group", groups, String), options("Sites", "gateway", ids, nameOf)];
}

/** Starts with the running month, and selects the last one that is over. */
function monthOptions() {
  const today = new Date(serverNow);
  return Array.from({ length: MONTHS_OFFERED }, (_, monthsAgo) => {
    const day = new Date(today.getFullYear(), today.getMonth() - monthsAgo, 15);
    const value = `${day.getFullYear()}-${String(day.getMonth() + 1).padStart(2, "0")}`;
    return h("option", { value, selected: monthsAgo === 1 }, monthName(day), monthsAgo === 0 && " (so far)");
  });
}
