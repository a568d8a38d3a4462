# Runs the same broker as pulsar.sh in a container. Keep the settings in sync with broker.conf, which explains them.
# This file is untested: it was only parsed and compared with broker.conf, because the authors had no container engine.
# Startup after a kill -9 may take half a minute, because the image lacks the forget_old_bookie workaround of pulsar.sh.
#
#   docker compose -f deploy/pulsar/docker-compose.yml up --wait
#
# To run a second cluster:
#   PULSAR_CLUSTER=west PULSAR_PORT=16651 PULSAR_WEB_PORT=18081 docker compose -p west -f deploy/pulsar/docker-compose.yml up --wait
# For two clusters that replicate to each other, use pulsar.sh: containers cannot reach each other through 127.0.0.1.
name: tidegate-pulsar
services:
  pulsar:
    image: apachepulsar/pulsar:4.0.7
    # apply-config-from-env.py writes PULSAR_PREFIX_key=value as key=value, added where standalone.conf does not have the key.
    command: ["sh", "-c", "bin/apply-config-from-env.py conf/standalone.conf && exec bin/pulsar standalone --no-functions-worker --no-stream-storage"]
    # The container port must equal the host port, because the broker advertises its address to clients.
    ports:
      - "127.0.0.1:${PULSAR_PORT:-6650}:${PULSAR_PORT:-6650}"
      - "127.0.0.1:${PULSAR_WEB_PORT:-8080}:${PULSAR_WEB_PORT:-8080}"
    environment:
      PULSAR_MEM: "-Xms128m -Xmx512m -XX:MaxDirectMemorySize=512m"
      PULSAR_PREFIX_clusterName: "${PULSAR_CLUSTER:-standalone}"
      PULSAR_PREFIX_bindAddress: "0.0.0.0"
      PULSAR_PREFIX_advertisedAddress: "127.0.0.1"
      PULSAR_PREFIX_listeningInterface: "lo"
      PULSAR_PREFIX_brokerServicePort: "${PULSAR_PORT:-6650}"
      PULSAR_PREFIX_webServicePort: "${PULSAR_WEB_PORT:-8080}"
      # The remaining settings are copied from broker.conf.
      PULSAR_PREFIX_bookkeeperUseV2WireProtocol: "false"
      PULSAR_PREFIX_ledgerStorageClass: "org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage"
      PULSAR_PREFIX_journalWriteData: "true"
      PULSAR_PREFIX_journalSyncData: "true"
      PULSAR_PREFIX_journalMaxGroupWaitMSec: "1"
      PULSAR_PREFIX_flushInterval: "60000"
      PULSAR_PREFIX_nettyMaxFrameSizeBytes: "5253120"
      PULSAR_PREFIX_managedLedgerDefaultEnsembleSize: "1"
      PULSAR_PREFIX_managedLedgerDefaultWriteQuorum: "1"
      PULSAR_PREFIX_managedLedgerDefaultAckQuorum: "1"
      PULSAR_PREFIX_loadBalancerEnabled: "false"
      PULSAR_PREFIX_allowLoopback: "true"
      PULSAR_PREFIX_allowEphemeralPorts: "true"
      PULSAR_PREFIX_brokerDeduplicationProducerInactivityTimeoutMinutes: "43200"
      PULSAR_PREFIX_brokerDeduplicationMaxNumberOfProducers: "30000"
      PULSAR_PREFIX_allowAutoTopicCreation: "false"
      PULSAR_PREFIX_allowAutoSubscriptionCreation: "true"
      PULSAR_PREFIX_brokerDeleteInactiveTopicsEnabled: "false"
      PULSAR_PREFIX_authorizationAllowWildcardsMatching: "true"
      PULSAR_PREFIX_managedLedgerCacheEvictionIntervalMs: "1000"
      PULSAR_PREFIX_forceDeleteTenantAllowed: "true"
      PULSAR_PREFIX_forceDeleteNamespaceAllowed: "true"
      PULSAR_PREFIX_webSocketServiceEnabled: "false"
      PULSAR_PREFIX_functionsWorkerEnabled: "false"
      PULSAR_PREFIX_transactionCoordinatorEnabled: "false"
      PULSAR_PREFIX_enablePackagesManagement: "false"
      PULSAR_PREFIX_exposeTopicLevelMetricsInPrometheus: "false"
      PULSAR_PREFIX_exposeConsumerLevelMetricsInPrometheus: "false"
      PULSAR_PREFIX_enableBookieHttp: "false"
      PULSAR_PREFIX_managedLedgerCacheSizeMB: "64"
      PULSAR_PREFIX_dbStorage_writeCacheMaxSizeMb: "64"
      PULSAR_PREFIX_dbStorage_readAheadCacheMaxSizeMb: "32"
      PULSAR_PREFIX_dbStorage_rocksDB_blockCacheSize: "16777216"
      PULSAR_PREFIX_maxMessagePublishBufferSizeInMB: "32"
      PULSAR_PREFIX_managedLedgerMaxReadsInFlightSizeInMB: "32"
      PULSAR_PREFIX_journalMaxSizeMB: "128"
      PULSAR_PREFIX_journalMaxBackups: "1"
      PULSAR_PREFIX_logSizeLimit: "134217728"
      PULSAR_PREFIX_gcWaitTime: "60000"
      PULSAR_PREFIX_diskUsageWarnThreshold: "0.97"
      PULSAR_PREFIX_diskUsageThreshold: "0.98"
    volumes:
      - data:/pulsar/data
    healthcheck:
      # The health check sends a message through the broker and the bookie, and reads it back.
      test: ["CMD-SHELL", "bin/pulsar-admin --admin-url http://127.0.0.1:${PULSAR_WEB_PORT:-8080} brokers healthcheck"]
      interval: 5s
      timeout: 20s
      retries: 24
      start_period: 20s
    stop_grace_period: 30s
volumes:
  data:
