# A minimal, non-root image that contains only the static Tidegate binary. It serves both the edge and the cloud role.
#
#   deploy/build.sh aarch64
#   docker build -f deploy/docker/Dockerfile --platform linux/arm64 --build-arg BINARY=dist/tidegate-aarch64 -t tidegate:0.2.0 .
#   docker run -d --name edge --read-only -v tidegate:/var/lib/tidegate -p 8800:8800 \
#     -e TIDEGATE_NODE_ID=press-7 -e TIDEGATE_HTTP_LISTEN=0.0.0.0:8800 -e TIDEGATE_MQTT_LISTEN=off \
#     -e TIDEGATE_IDENTITY_MODE=open tidegate:0.2.0 edge
#
# Set a node ID and keep it for the lifetime of the volume. The default is the container ID, which changes with each container.
# 127.0.0.1 is not reachable from outside the container, so set the listen address and the identity mode. Use "open" only on a
# trusted network. The image has no HEALTHCHECK because it has no HTTP client; probe GET /healthz and /readyz from outside.
FROM scratch
# A static binary, built by deploy/build.sh.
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
