#!/usr/bin/env bash
# Firmware in C, with Eclipse Paho, speaks MQTT 3.1 and 3.1.1, and sends its strings with their closing zero byte.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
need cc=build-essential

# Debian 12 has this version. On other systems, set PAHO_VERSION to the one that `apt-cache policy libpaho-mqtt-dev` shows.
version=${PAHO_VERSION:-1.3.12-1}
paho=$client_dir/$version
if [ ! -d "$paho" ]; then
  apt-get download -qq "libpaho-mqtt-dev=$version" 2>apt.log
  dpkg-deb --extract libpaho-mqtt-dev_*.deb "$paho"
fi

cat >firmware.c <<'C'
#include <assert.h>
#include <stdlib.h>
#include <string.h>
#include <MQTTClient.h>

int main(int argc, char **argv) {
    const char *address = argv[1], *name = argv[2], *strings[] = {"{\"celsius\":21.5}", "21.5", "ON"};
    MQTTClient client;
    MQTTClient_connectOptions options = MQTTClient_connectOptions_initializer;
    options.MQTTVersion = atoi(argv[3]);
    assert(MQTTClient_create(&client, address, name, MQTTCLIENT_PERSISTENCE_NONE, NULL) == MQTTCLIENT_SUCCESS);
    assert(MQTTClient_connect(client, &options) == MQTTCLIENT_SUCCESS);
    assert(options.returned.MQTTVersion == options.MQTTVersion);
    assert(MQTTClient_subscribe(client, name, 1) == MQTTCLIENT_SUCCESS);
    for (int i = 0; i < 3; i++) {
        int bytes = strlen(strings[i]) + 1, topic_bytes;
        char *topic;
        MQTTClient_message *echo;
        assert(MQTTClient_publish(client, name, bytes, strings[i], /* QoS */ i, 0, NULL) == MQTTCLIENT_SUCCESS);
        /* Local subscribers get the zero byte too. */
        assert(MQTTClient_receive(client, &topic, &topic_bytes, &echo, 30000) == MQTTCLIENT_SUCCESS && echo);
        assert(echo->payloadlen == bytes && memcmp(echo->payload, strings[i], bytes) == 0);
    }
    return MQTTClient_disconnect(client, 30000);
}
C
cc -o firmware firmware.c -I "$paho/usr/include" "$paho"/usr/lib/*/libpaho-mqtt3c.a -pthread

start_gateway <<<"# the defaults"
./firmware "tcp://127.0.0.1:$mqtt_port" mqtt-3.1 3
./firmware "tcp://127.0.0.1:$mqtt_port" mqtt-3.1.1 4
wait_for_events 6
stop_gateway

for name in mqtt-3.1 mqtt-3.1.1; do
  expect "$name: C strings are JSON and text" "map(select(.subject == \"$name\") | .data)" '[{"celsius":21.5}, 21.5, "ON"]'
done
