# A minimal, non-root image that contains only the static Tidegate binary. It serves both the edge and the cloud role.
#
#   scripts/build.sh aarch64
#   docker build -f deploy/docker/Dockerfile --platform linux/arm64 --build-arg BINARY=dist/tidegate-aarch64 -t tidegate:0.4.0 .
#   docker run --rm -v tidegate:/var/lib/tidegate tidegate:0.4.0 keys server --name gateway.example --dir tls
#   docker run --rm -v tidegate:/var/lib/tidegate tidegate:0.4.0 devices add sensor-1 --file devices.toml
#   docker run -d --name edge --read-only -v tidegate:/var/lib/tidegate -p 8843:8843 \
#     -e TIDEGATE_GATEWAY_ID=press-7 -e TIDEGATE_HTTP_TLS_LISTEN=0.0.0.0:8843 -e TIDEGATE_MQTT_LISTEN=off \
#     -e TIDEGATE_TLS_CERTIFICATE_FILE=tls/server.pem -e TIDEGATE_TLS_KEY_FILE=tls/server.key \
#     -e TIDEGATE_IDENTITY_MODE=required -e TIDEGATE_IDENTITY_DEVICES_FILE=devices.toml tidegate:0.4.0 edge
#   docker cp edge:/var/lib/tidegate/tls/ca.pem .
#
# The device needs ca.pem and the token that "devices add" prints. Move tls/ca.key off the gateway (docs/how-to/devices.md).
# Set a gateway name and keep it for the lifetime of the volume. The default is the container ID, which changes with each container.
# Docker publishes a port on every address of the host, even past its firewall. For programs on the host only, write
# -p 127.0.0.1:8843:8843. The image has no HEALTHCHECK because it has no HTTP client; probe GET /healthz and /readyz from outside.
FROM scratch
# A static binary, built by scripts/build.sh.
ARG BINARY=dist/tidegate-x86_64
COPY --chmod=0755 ${BINARY} /usr/bin/tidegate
# Makes the user below the owner of a new volume.
COPY --chown=10001:10001 deploy/docker/state /var/lib/tidegate
COPY --chown=10001:10001 deploy/docker/state /var/lib/tidegate-cloud
USER 10001:10001
WORKDIR /var/lib/tidegate
ENV TIDEGATE_LOG_FORMAT=json
EXPOSE 8800 8843 1883 8883 8900
ENTRYPOINT ["/usr/bin/tidegate"]
CMD ["--help"]
