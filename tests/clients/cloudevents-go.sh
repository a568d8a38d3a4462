#!/usr/bin/env bash
# The CloudEvents SDK for Go sends events over HTTP in binary and structured mode. Go's JSON encoder sends its zero time, the year 1.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
command -v go >/dev/null || fail "go is not installed; install Go 1.27 or later"

cat >main.go <<'GO'
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"log"
	"net/http"
	"os"
	"time"

	ce "github.com/cloudevents/sdk-go/v2"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	url, client := os.Args[1], must(ce.NewClientHTTP())
	target := ce.ContextWithTarget(context.Background(), url)
	for _, mode := range []context.Context{ce.WithEncodingBinary(target), ce.WithEncodingStructured(target)} {
		for _, at := range []time.Time{time.Date(2026, 1, 1, 12, 0, 0, 0, time.UTC), {}} {
			event := ce.NewEvent()
			event.SetSource("/press")
			event.SetType("sdk")
			event.SetTime(at)
			event.SetExtension("shift", 2)
			must(0, event.SetData(ce.ApplicationJSON, map[string]int{"bar": 180}))
			if result := client.Send(mode, event); !ce.IsACK(result) {
				log.Fatal(result)
			}
		}
	}
	batch := []map[string]any{
		{"specversion": "1.0", "id": "1", "source": "/press", "type": "zero", "time": time.Time{}},
		{"specversion": "1.0", "id": "2", "source": "/press", "type": "behind", "time": time.Unix(1767268800, 0).UTC()},
	}
	response := must(http.Post(url, ce.ApplicationCloudEventsBatchJSON, bytes.NewReader(must(json.Marshal(batch)))))
	if response.StatusCode != http.StatusAccepted {
		log.Fatal(response.Status)
	}
}
GO
export GOMODCACHE=$client_dir/modules GOFLAGS=-modcacherw
{ go mod init press && go get github.com/cloudevents/sdk-go/v2@v2.16.2 && go build -o press .; } >go.log 2>&1

start_gateway <<<"# the defaults"
./press "http://127.0.0.1:$http_port/v1/devices/press-7/events"
stop_gateway

expect "both modes carry data and attributes" 'map(select(.type == "sdk") | [.subject, .data.bar, (.shift | tostring)]) | [length, unique]' \
  '[4, [["press-7", 180, "2"]]]'
expect "a time is kept, and the zero time becomes the time of arrival" \
  'map(.time | sub("\\.[0-9]+"; "") | if now - fromdate < 3600 then "arrival" else . end)' \
  '["2026-01-01T12:00:00Z", "arrival", "2026-01-01T12:00:00Z", "arrival", "arrival", "2026-01-01T12:00:00Z"]'
expect "the zero time is kept as an attribute" 'map(.tgsenttime // empty)' '["0001-01-01T00:00:00Z"]'
