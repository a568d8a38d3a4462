// The published models, and the versions of one model.

import { $, ago, ask, bytes, h, hint, moment, number, section, show, state, table } from "./common.js";
import { link } from "./actions.js";

/**
 * Releases of Tidegate travel as models with such names.
 * @param {string} name
 */
const isRelease = (name) => name === "tidegate" || name.startsWith("tidegate-");

/** @type {OpenPage} */
export function models(view, [name]) {
  show(
    view,
    name && h("p", {}, h("a", { href: "#/models" }, "← Models")),
    section(name ?? "Models", h("div", { id: "models" })),
  );
  /** @param {Api["ModelVersion"]} model */
  const facts = (model) => [
    model.format,
    bytes(model.size),
    moment(model.at),
    model.revoked ? [model.by, " ", state("bad", "its key is revoked")] : model.by,
  ];
  const columns = [["Format"], ["Size", "num"], ["Published"], ["By", "wide"]];
  const all = async () => {
    const { items } = await ask("/v1/models?limit=1000");
    const rows = items
      .filter((model) => !isRelease(model.name))
      .map((model) => [link("models", model.name), number(model.version), ...facts(model)]);
    show(
      $("models"),
      table(
        "Models",
        [["Model"], ["Newest version"], ...columns],
        rows,
        "No models yet. Publish one with “tidegate model publish”.",
      ),
    );
  };
  const one = async () => {
    const [{ versions }, gateways] = await Promise.all([
      ask(`/v1/models/${encodeURIComponent(name)}`),
      ask("/v1/gateways?limit=1000"),
    ]);
    /** @param {number} version */
    const running = (version) =>
      gateways.items.filter((gateway) =>
        gateway.models?.present.some((model) => model.name === name && model.version === version),
      );
    /** @param {Gateway[]} found */
    const links = (found) =>
      found.length
        ? [
            found
              .slice(0, 5)
              .map(({ gateway, present, heartbeat_at: reported }, at) => [
                at ? ", " : "",
                link("gateways", gateway),
                !present && reported && [" (offline; as of ", ago(reported), ")"],
              ]),
            found.length > 5 && ` and ${number(found.length - 5)} more`,
          ]
        : "–";
    const rows = versions.map((model) => [`version ${model.version}`, links(running(model.version)), ...facts(model)]);
    show(
      $("models"),
      table("Versions", [["Version"], ["Runs on", "wide"], ...columns], rows, "It is being published."),
      gateways.next && hint("Only the first 1,000 gateways are counted."),
    );
  };
  return { look: name ? one : all };
}
