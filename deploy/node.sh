#!/usr/bin/env bash
# Source this to install MQTT.js and the Dapr SDK, which the ingest tests use as clients. Sets TIDEGATE_TEST_NODE.
node="$PWD/.work/node"
if ! [ -e "$node/node_modules/mqtt/package.json" ] || ! [ -e "$node/node_modules/@dapr/dapr/package.json" ]; then
  need node=nodejs npm=npm
  npm install --silent --no-audit --no-fund --prefix "$node" mqtt@5.16.0 @dapr/dapr@3.18.0
fi
export TIDEGATE_TEST_NODE="$node"
