// The cloud console: routes between pages and shows current problems.
//
// A page is a function (view, parts, query) that builds the static layout and returns {look, stop}. `look` is called
// periodically to fetch and render data; `stop` is called when the user leaves the page.

import { $, Freshness, ask, groups, h, moment, repeat, serverNow, show, state, tokens } from "./common.js";
import { devices } from "./devices.js";
import { fleet, node } from "./fleet.js";
import { rollout, rollouts } from "./rollouts.js";
import { events } from "./events.js";
import { audit, history } from "./records.js";

const EVERY_MS = 5000;

const fresh = new Freshness();
let page = null;
let where = null;

const PAGES = { fleet, devices, nodes: node, rollouts: (view, parts, query) => (parts.length ? rollout : rollouts)(view, parts, query), events, audit, history };

/** Shows the problems of this process and its Pulsar connection on every page, grouped by cause. */
function troubles(s) {
  const lanes = s.lanes.flatMap(({ lane, problems }) => Object.entries(problems).map(([part, p]) => ({ ...p, where: `lane ${lane}`, part })));
  const locked = s.problems.map((text) => ({ text, where: "Pulsar" }));
  const control = s.control.problems.map((text) => ({ text, where: "rollouts and gateways" }));
  const causes = groups([...lanes, ...locked, ...control], (p) => p.text);
  const found = [...causes].map(([text, all]) => {
    const since = Math.min(...all.map((p) => p.since_ms ?? Infinity));
    const parts = [...new Set(all.map((p) => p.part).filter(Boolean))].join(", ");
    const where = `${[...new Set(all.map((p) => p.where))].join(", ")}${parts && ` (${parts})`}`;
    return h("li", {}, state("bad", `Problem with ${where}`), `: ${text}`, since < Infinity && [" – since ", moment(since, serverNow)]);
  });
  const connecting = s.lanes.filter((lane) => !lane.ready && !Object.keys(lane.problems).length);
  if (connecting.length) found.push(h("li", { class: "warn" }, state("busy", "Connecting"), `: lane ${[...new Set(connecting.map((lane) => lane.lane))].join(", ")}`));
  if (s.control.reading && !s.control.problems.length) {
    found.push(h("li", { class: "warn" }, state("busy", "Loading"), ": this process has just started and is still loading gateways and rollouts."));
  }
  show($("troubles"), found.length ? h("section", { "aria-label": "Problems" }, h("ul", { class: "troubles" }, found)) : null);
}

async function look() {
  const mine = page;
  try {
    const status = await ask("/v1/status");
    troubles(status);
    await mine?.look?.(status);
    if (mine === page) fresh.good();
  } catch (error) {
    if (mine !== page) return;
    fresh.bad(error);
    // The page has no earlier data to fall back on.
    if (!mine.shown) show($("troubles"), h("section", {}, h("ul", { class: "troubles" }, h("li", {}, state("bad", "No data"), ": ", error.message))));
    return;
  }
  mine.shown = true;
}

function go() {
  const [path, query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  const [name, ...parts] = path.split("/").filter(Boolean).map(decodeURIComponent);
  const is = PAGES[name] ? name : "fleet";
  const first = where === null;
  where = path;
  page?.stop?.();
  $("view").replaceChildren();
  for (const link of $("nav").children) {
    const own = link.hash === `#/${is}` || (is === "nodes" && link.hash === "#/fleet");
    own ? link.setAttribute("aria-current", "page") : link.removeAttribute("aria-current");
  }
  document.title = `${parts[0] ?? $("nav").querySelector("[aria-current]").textContent} – Tidegate`;
  page = PAGES[is]($("view"), parts, new URLSearchParams(query));
  if (!first) $("view").focus({ preventScroll: true });
  again();
}

addEventListener("hashchange", () => {
  if (location.hash.startsWith("#/")) go();
});
let again = () => {};
go();
again = repeat(EVERY_MS, look);
tokens(again);
addEventListener("again", () => again());
