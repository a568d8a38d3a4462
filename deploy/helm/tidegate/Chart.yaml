apiVersion: v2
name: tidegate
description: Delivers every reading from your devices to your server, once and in order, through outages and power cuts.
type: application
version: 0.4.0
appVersion: "0.4.0" # the image's tag, and the version in Cargo.toml
kubeVersion: ">=1.25.0-0"
