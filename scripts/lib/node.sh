#!/usr/bin/env bash
# Source this to install MQTT.js and the Dapr SDK, which the ingest tests use as clients, axe-core for the browser
# tests, and the tools of console.sh and lint.sh in scripts/checks. They go to .work/node.
node="$PWD/.work/node"
# openapi-typescript needs TypeScript 5.
node_packages=(
  mqtt@5.18.1 @dapr/dapr@3.19.0 axe-core@4.14.2 prettier@3.10.3 typescript@5.9.3 openapi-typescript@7.13.0
  eslint@10.18.0 @eslint/js@10.0.1 globals@17.16.0
)
install_node_packages() {
  local package
  for package in "${node_packages[@]}"; do
    grep -qsF "\"version\": \"${package##*@}\"" "$node/node_modules/${package%@*}/package.json" && continue
    npm install --silent --no-audit --no-fund --save-exact --prefix "$node" "${node_packages[@]}"
    break
  done
}
need_node
with_lock npm install_node_packages
