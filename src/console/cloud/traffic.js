// Shows what a gateway has heard from its devices, and the fate of each message.

import { count, duration, h, hint, number, state, table } from "./common.js";

/** The time for which the console listens, in seconds. */
export const LISTEN_S = 15;
const MESSAGES_SHOWN = 200;
const PAYLOAD_CHARACTERS_MAX = 120;

/**
 * @param {TrafficSample} sample
 * @param {string} gateway
 */
export function trafficView({ messages, announcements, refusals, remarks, left_out }, gateway) {
  const refused = refusals.map((one) => [
    one.device || "–",
    one.address,
    number(one.count),
    lastTime(one.last_seconds_ago),
    one.cause,
  ]);
  const heard = messages
    .slice(0, MESSAGES_SHOWN)
    .map(({ sender, topic, payload, bytes, fate }) => [
      sender.device ?? sender.client ?? "–",
      topic,
      fateView(fate),
      payload === null ? count(bytes, "byte") : h("code", {}, payload.slice(0, PAYLOAD_CHARACTERS_MAX)),
    ]);
  const missing = left_out + messages.length - heard.length;
  return h(
    "div",
    {},
    refused.length > 0 &&
      table("Refusals", [["Device"], ["Address"], ["Times"], ["Last"], ["Cause", "wide"]], refused, ""),
    table("Messages", [["Sender"], ["Topic"], ["Fate"], ["Payload", "wide"]], heard, "No message has arrived."),
    missing > 0 && hint(`${number(missing)} more are not shown.`),
    announcements.length > 0 && hint(`Devices have announced ${count(announcements.length, "value")}.`),
    remarks.map((remark) => hint(`${remark[0].toUpperCase()}${remark.slice(1)}.`)),
    h("p", {}, "This command listens longer, and proposes mappings, units and permissions:"),
    h("pre", {}, h("code", {}, `tidegate devices listen --gateway ${gateway}`)),
  );
}

/**
 * Says when a refusal last happened. A gateway remembers it for a day, also after its cause is fixed.
 * @param {number} seconds Before the end of the listening.
 */
const lastTime = (seconds) =>
  seconds <= LISTEN_S
    ? state("bad", "while listening")
    : state("off", `${duration(seconds - LISTEN_S)} before listening`);

/** @param {TrafficSample["messages"][number]["fate"]} fate */
function fateView({ is, device, series, problem, cause }) {
  if (is === "refused") return state("bad", `Refused: ${cause}`);
  if (is === "local") return state("off", "Kept local");
  if (is !== "stored") return state("off", "Retained from earlier");
  return problem
    ? state("warn", `Stored as ${device}, but ${problem}`)
    : state("ok", `Stored as ${device}: ${series?.join(", ") || "no readings"}`);
}
