#!/usr/bin/env bash
# Source this to install MQTT.js and the Dapr SDK, which the ingest tests use as clients, axe-core for the browser
# tests, and the tools of check-console.sh. Sets TIDEGATE_TEST_NODE.
node="$PWD/.work/node"
node_packages=(mqtt@5.16.0 @dapr/dapr@3.18.0 axe-core@4.14.1 prettier@3.6.2 typescript@5.9.3 openapi-typescript@7.10.1)
for node_package in "${node_packages[@]}"; do
  grep -qsF "\"version\": \"${node_package##*@}\"" "$node/node_modules/${node_package%@*}/package.json" && continue
  need node=nodejs npm=npm
  npm install --silent --no-audit --no-fund --save-exact --prefix "$node" "${node_packages[@]}"
  break
done
export TIDEGATE_TEST_NODE="$node"
