// ESLint checks the JavaScript files; see scripts/checks/lint.sh.
import { createRequire } from "node:module";

// scripts/lib/node.sh installs the packages there.
const require = createRequire(new URL(".work/node/", import.meta.url));
const js = require("@eslint/js");
const globals = require("globals");

// These files are older than the check. Add none.
const OLDER_FILES = [
  "benches/products/zigbee2mqtt/announce.js",
  "src/console/chart.js",
  "src/console/cloud/actions.js",
  "src/console/cloud/alert-forms.js",
  "src/console/cloud/alerts.js",
  "src/console/cloud/audit.js",
  "src/console/cloud/changes.js",
  "src/console/cloud/cloud.js",
  "src/console/cloud/compare.js",
  "src/console/cloud/device-list.js",
  "src/console/cloud/devices.js",
  "src/console/cloud/events.js",
  "src/console/cloud/fleet.js",
  "src/console/cloud/gateway.js",
  "src/console/cloud/models.js",
  "src/console/cloud/naming.js",
  "src/console/cloud/overview.js",
  "src/console/cloud/plot.js",
  "src/console/cloud/raw.js",
  "src/console/cloud/receiver.js",
  "src/console/cloud/record.js",
  "src/console/cloud/rollouts.js",
  "src/console/cloud/rule.js",
  "src/console/cloud/rules.js",
  "src/console/cloud/series-tables.js",
  "src/console/cloud/signin.js",
  "src/console/cloud/site.js",
  "src/console/cloud/stored.js",
  "src/console/cloud/traffic.js",
  "src/console/cloud/watches.js",
  "src/console/common.js",
  "src/console/edge/edge.js",
  "tests/clients/home-assistant/radio.cjs",
  "tests/ingest/dapr/story.mjs",
  "tests/mqtt/clients/mqttjs_story.mjs",
];

export default [
  { ignores: [".work/", "dist/", "target/", "**/.venv/", ...OLDER_FILES] },
  js.configs.recommended,
  { files: ["src/console/**/*.js"], languageOptions: { globals: globals.browser } },
  { ignores: ["src/console/**"], languageOptions: { globals: globals.node } },
];
