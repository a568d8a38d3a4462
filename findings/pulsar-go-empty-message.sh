#!/usr/bin/env bash
# Pulsar's client for Go drops an empty message that has a key but no properties, and acknowledges it as corrupted.
#
# Software: pulsar-client-go 0.21.0, and Pulsar 4.0.7 from Maven.
#
# Behavior: A producer without batching sends three keyed messages and gets three receipts. One has an empty payload, one has an empty
# payload and a property, and the last has one byte. The consumer of the same client receives only the last two. It logs an error and
# acknowledges the first one, so the subscription never gets it again. With batching, all three arrive.
#
# Expected: An empty payload is valid. In Pulsar's topic compaction, it is the way to delete a key.
#
# For gateways: A Go service that follows the state of devices can miss that one was removed. Give such messages a property.
# Tidegate's events always have properties.
#
# Output on 2026-12-26:
# > without batching: 3 receipts, received [empty-with-property one-byte]
# > with batching: 3 receipts, received [empty empty-with-property one-byte]
# > without batching: "msgBacklog":0
#
# usage: findings/pulsar-go-empty-message.sh    (needs Go, Java, Maven and curl; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
script=$(realpath "$(dirname "$0")/../deploy/pulsar/pulsar.sh")
work=$(mktemp -d)
pulsar() { TIDEGATE_PULSAR_CACHE=$work/jars "$script" "$@" --dir "$work/pulsar" >>"$work/log" 2>&1; }
trap 'pulsar kill || true; rm -rf "$work"' EXIT
cd "$work"

cat >main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	client := must(pulsar.NewClient(pulsar.ClientOptions{URL: os.Args[1]}))
	for _, mode := range []string{"without", "with"} {
		options := pulsar.ConsumerOptions{Topic: mode, SubscriptionName: "state", AckWithResponse: true}
		consumer := must(client.Subscribe(options))
		producer := must(client.CreateProducer(pulsar.ProducerOptions{Topic: mode, DisableBatching: mode == "without"}))
		var receipts []pulsar.MessageID
		for _, message := range []*pulsar.ProducerMessage{
			{Key: "empty", Payload: []byte{}},
			{Key: "empty-with-property", Payload: []byte{}, Properties: map[string]string{"reason": "removed"}},
			{Key: "one-byte", Payload: []byte{1}},
		} {
			receipts = append(receipts, must(producer.Send(ctx, message)))
		}
		var keys []string
		for len(keys) == 0 || keys[len(keys)-1] != "one-byte" {
			message := must(consumer.Receive(ctx))
			keys = append(keys, message.Key())
			must(0, consumer.Ack(message))
		}
		fmt.Printf("%s batching: %d receipts, received %v\n", mode, len(receipts), keys)
		consumer.Close()
	}
}
GO
{ go mod init finding && go get github.com/apache/pulsar-client-go@v0.21.0 && go mod tidy && go build -o finding .; } >>log 2>&1 ||
  { tail log >&2; exit 2; }

read -r port web_port bookie_port < <(shuf -i 10000-19999 -n 3 | xargs)
pulsar start --version 4.0.7 --quick --wait 300 --conf allowAutoTopicCreation=true --port "$port" --web-port "$web_port" --bookie-port "$bookie_port" ||
  { tail log >&2; exit 2; }
seen=$(./finding "pulsar://127.0.0.1:$port" 2>>log)
stats=$(curl -fsS --noproxy '*' "http://127.0.0.1:$web_port/admin/v2/persistent/public/default/without/stats?getPreciseBacklog=true")
seen+=$'\n'"without batching: $(grep -o '"msgBacklog":[0-9]*' <<<"$stats")"
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behavior has changed; before, the output was:"$'\n'"$expected" >&2; exit 1; }
