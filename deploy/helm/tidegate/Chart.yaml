apiVersion: v2
name: tidegate
description: Accepts device events on gateways, keeps them on disk, delivers them to Apache Pulsar once and in order, and stores them in the cloud.
type: application
version: 0.3.0
appVersion: "0.3.0" # the image's tag, and the version in Cargo.toml
kubeVersion: ">=1.25.0-0"
