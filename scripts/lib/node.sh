#!/usr/bin/env bash
# Source this to install MQTT.js and the Dapr SDK, which the ingest tests use as clients, axe-core for the browser
# tests, and the tools of scripts/checks/console.sh. They go to .work/node.
node="$PWD/.work/node"
node_packages=(mqtt@5.16.0 @dapr/dapr@3.18.0 axe-core@4.14.1 prettier@3.6.2 typescript@5.9.3 openapi-typescript@7.10.1)
install_node_packages() {
  local package
  for package in "${node_packages[@]}"; do
    grep -qsF "\"version\": \"${package##*@}\"" "$node/node_modules/${package%@*}/package.json" && continue
    need node=nodejs npm=npm
    npm install --silent --no-audit --no-fund --save-exact --prefix "$node" "${node_packages[@]}"
    break
  done
}
with_lock npm install_node_packages
