// Prints the Home Assistant discovery messages that Zigbee2MQTT publishes for
// every device definition it knows. The extension, the device model and the
// default settings are Zigbee2MQTT's own; the radio and the broker are stubs.
//
// Usage (Node.js 26):
//   npm ci --ignore-scripts
//   node announce.js > announcements.ndjson
//
// Standard output has one JSON object per device:
//   name           the friendly name, "d<index>"
//   model          the definition's model
//   announcements  [{topic, payload}], in publishing order
//   numbers        {property: unit or null} for each number in the device's
//                  state, taken from the exposes, not from the announcements
// Counts and skipped devices go to standard error.

const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");

// Zigbee2MQTT reads this variable as it loads, so it has to be set first.
const data = fs.mkdtempSync(path.join(os.tmpdir(), "zigbee2mqtt-"));
process.env.ZIGBEE2MQTT_DATA = data;
process.on("exit", () => fs.rmSync(data, {recursive: true, force: true}));

const {prepareDefinition} = require("zigbee-herdsman-converters");
const definitions = require("zigbee-herdsman-converters/devices/index").default;
const {HomeAssistant} = require("zigbee2mqtt/dist/extension/homeassistant");
const Device = require("zigbee2mqtt/dist/model/device").default;
const logger = require("zigbee2mqtt/dist/util/logger").default;

const address = (index) => `0x${(index + 1).toString(16).padStart(16, "0")}`;

// Zigbee2MQTT recognizes an endpoint by the name of its class.
class Endpoint {
  inputClusters = [];
  outputClusters = [];
}

function fakeDevice(definition, index) {
  const ieeeAddr = address(index);
  const endpoint = (ID) => Object.assign(new Endpoint(), {ID, deviceIeeeAddress: ieeeAddr});
  const device = new Device({
    ieeeAddr,
    type: "Router",
    interviewState: "SUCCESSFUL",
    endpoints: [endpoint(1)],
    getEndpoint: endpoint,
    // The converters' own flag for listing exposes without a real device.
    isDummyDevice: true,
  });
  device.definition = prepareDefinition(definition);
  return device;
}

// The features of a light, a cover, a thermostat and so on are at the top level
// of the state, so they count. Those of a composite are nested, so they don't.
function numbers(exposes) {
  return Object.fromEntries(
    exposes
      .flatMap((expose) => (expose.features && expose.type !== "composite" ? expose.features : [expose]))
      .filter((expose) => expose.type === "numeric" && expose.access & 1)
      .map((expose) => [expose.property, expose.unit || null]),
  );
}

async function main() {
  const devices = Object.fromEntries(definitions.map((_, index) => [address(index), {friendly_name: `d${index}`}]));
  const configuration = {homeassistant: {enabled: true}, advanced: {log_output: []}, devices};
  fs.writeFileSync(path.join(data, "configuration.yaml"), JSON.stringify(configuration)); // JSON is valid YAML.
  logger.init();
  logger.error = console.error; // Show the errors that the extension catches.

  let announcements = [];
  const mqtt = {
    subscribe() {},
    unsubscribe: () => new Promise(() => {}), // Never resolves, which holds back the bridge's own announcements.
    publish: (topic, payload, {baseTopic}) => announcements.push({topic: `${baseTopic}/${topic}`, payload}),
  };
  const zigbee = {
    getCoordinatorVersion: () => ({type: "stub", meta: {revision: 1}}),
    firstCoordinatorEndpoint: () => ({deviceIeeeAddress: address(-1)}),
    devicesIterator: () => [],
    groupsIterator: () => [],
  };
  const eventBus = new Proxy({}, {get: () => () => {}});
  const extension = new HomeAssistant(zigbee, mqtt, {}, () => {}, eventBus);
  await extension.start();

  let skipped = 0;
  for (const [index, definition] of definitions.entries()) {
    announcements = [];
    try {
      const device = fakeDevice(definition, index);
      await extension.discover(device);
      console.log(JSON.stringify({name: device.name, model: definition.model, announcements, numbers: numbers(device.exposes())}));
    } catch (error) {
      skipped++;
      console.error(`Skipped d${index} (${definition.model}): ${error.message}`);
    }
  }
  console.error(`${definitions.length - skipped} devices, ${skipped} skipped`);
}

main();
