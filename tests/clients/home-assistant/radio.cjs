// A stand-in for the Zigbee radio, loaded into Zigbee2MQTT with `node --require`. It replaces only the serial adapter.
//
// The network has 160 thermometers and 160 plugs with power meters. On SIGUSR2, device N reports the value
// 100 * ROUND + N as a Zigbee frame: in hundredths of a degree, or in watts.
const fs = require("node:fs");
const { Adapter } = require("zigbee-herdsman/dist/adapter/adapter");
const Zcl = require("zigbee-herdsman/dist/zspec/zcl");

const COORDINATOR = "0x00124b0000000000";
const THERMOMETER = {
  name: "thermometer",
  record: { type: "EndDevice", manufName: "eWeLink", modelId: "TH01", powerSource: "Battery" },
  clusters: [0, 1, 3, 1026, 1029],
  reading: ["msTemperatureMeasurement", 0],
};
const PLUG = {
  name: "plug",
  record: { type: "Router", manufName: "innr", modelId: "SP 120", powerSource: "Mains (single phase)" },
  clusters: [0, 3, 4, 5, 6, 1794, 2820],
  reading: ["haElectricalMeasurement", 0x50b],
};
const devices = Array.from({ length: 320 }, (_, i) => ({
  ...(i % 2 ? PLUG : THERMOMETER),
  number: i + 1,
  ieeeAddr: `0x00124b${(i + 1).toString(16).padStart(10, "0")}`,
}));

function record(ieeeAddr, number, inClusterList, more) {
  const endpoints = { 1: { epId: 1, profId: 260, devId: 0, inClusterList, outClusterList: [], clusters: {} } };
  const paired = { interviewState: "SUCCESSFUL", meta: { configured: "0.0.0" } };
  return JSON.stringify({ id: number + 1, ieeeAddr, nwkAddr: number, epList: [1], endpoints, ...paired, ...more });
}

// Writes the files that pairing and naming the devices would have left.
const data = process.env.ZIGBEE2MQTT_DATA;
const records = devices.map((device) => record(device.ieeeAddr, device.number, device.clusters, device.record));
fs.writeFileSync(`${data}/database.db`, [record(COORDINATOR, 0, [], { type: "Coordinator" }), ...records].join("\n"));
const names = devices.map((d) => `"${d.ieeeAddr}": {friendly_name: floor ${d.number % 4}/${d.name} ${d.number}}\n`);
fs.writeFileSync(`${data}/devices.yaml`, names.join(""));

class Radio extends Adapter {
  round = 0;
  start = async () => "resumed";
  stop = async () => {};
  permitJoin = async () => {};
  sendZclFrameToAll = async () => {};
  supportsBackup = async () => false;
  getCoordinatorIEEE = async () => COORDINATOR;
  getCoordinatorVersion = async () => ({ type: "stand-in", meta: { revision: 1 } });
  getNetworkParameters = async () => ({ panID: 1, extendedPanID: COORDINATOR, channel: 11, nwkUpdateID: 0 });
  sendZdo = async () => [0, undefined];

  async sendZclFrameToEndpoint(ieeeAddr, _address, _endpoint, frame) {
    if (frame.cluster.name === "genOnOff" && frame.command.name === "on") {
      fs.appendFileSync(`${data}/switched-on`, `${ieeeAddr}\n`);
    }
  }

  report() {
    this.round += 1;
    for (const { number, reading } of devices) {
      const [cluster, attrId] = reading;
      const payload = [{ attrId, dataType: Zcl.DataType.INT16, attrData: 100 * this.round + number }];
      const { GLOBAL } = Zcl.FrameType;
      const { SERVER_TO_CLIENT } = Zcl.Direction;
      const frame = Zcl.Frame.create(GLOBAL, SERVER_TO_CLIENT, true, undefined, this.round, "report", cluster, payload, {});
      const link = { address: number, endpoint: 1, destinationEndpoint: 1, groupID: 0, linkquality: 100, wasBroadcast: false };
      this.emit("zclPayload", { clusterID: frame.cluster.ID, header: frame.header, data: frame.toBuffer(), ...link });
    }
  }
}

Adapter.create = async (...options) => {
  const radio = new Radio(...options);
  process.on("SIGUSR2", () => radio.report());
  return radio;
};
