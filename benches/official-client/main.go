// The yardstick of the drain bench: Apache Pulsar's official Go client, its plain producer with batching, sending the
// same events (payload, key, properties) to the same topic as Tidegate drains to. It prints what it has measured as JSON.
//
// usage: official-client -service pulsar://127.0.0.1:6650 -topic persistent://tidegate/telemetry/bench -events 1000000 -bytes 256
// benches/broker.py uses it as the load on both brokers.
// With -read it receives so many events instead, from the topic's first on.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
	plog "github.com/apache/pulsar-client-go/pulsar/log"
	"github.com/sirupsen/logrus"
)

func main() {
	service := flag.String("service", "pulsar://127.0.0.1:6650", "service URL")
	topic := flag.String("topic", "persistent://tidegate/telemetry/telemetry", "topic")
	events := flag.Int("events", 1_000_000, "events")
	size := flag.Int("bytes", 256, "bytes of payload")
	devices := flag.Int("devices", 50, "keys")
	rate := flag.Int("rate", 0, "events per second; 0: as fast as they go")
	delay := flag.Duration("delay", 5*time.Millisecond, "longest wait for a batch to fill; 0: no batches")
	pending := flag.Int("pending", 50_000, "most events without a receipt")
	limit := flag.Duration("limit", 0, "stop sending after this time; 0: send all events")
	properties := flag.Bool("properties", true, "send the properties that Tidegate sends")
	read := flag.Bool("read", false, "receive events, and do nothing with them")
	flag.Parse()

	quiet := logrus.New()
	quiet.SetLevel(logrus.ErrorLevel)
	client, err := pulsar.NewClient(pulsar.ClientOptions{URL: *service, Logger: plog.NewLoggerWithLogrus(quiet)})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if *read {
		receive(client, *topic, *events)
		return
	}
	producer, err := client.CreateProducer(pulsar.ProducerOptions{
		Topic:                   *topic,
		Name:                    "official-" + strconv.FormatInt(time.Now().UnixNano(), 36),
		BatchingMaxMessages:     1000,
		BatchingMaxSize:         128 * 1024,
		BatchingMaxPublishDelay: *delay,
		DisableBatching:         *delay == 0,
		MaxPendingMessages:      *pending,
		BatcherBuilderType:      pulsar.DefaultBatchBuilder,
	})
	if err != nil {
		log.Fatal(err)
	}
	payload := make([]byte, *size)
	for i := range payload {
		payload[i] = 'x'
	}
	keys := make([]string, *devices)
	for i := range keys {
		keys[i] = fmt.Sprintf("device-%03d", i)
	}
	var failed, waited atomic.Int64
	var wait sync.WaitGroup
	// At a fixed rate, a latency starts when the event is due. A stall then also counts for the events that it holds up.
	latencies := make([]time.Duration, *events)
	start, used := time.Now(), processorTime()
	for i := 0; i < *events; i++ {
		due := time.Now()
		if *limit > 0 && due.Sub(start) > *limit {
			*events = i
			break
		}
		if *rate > 0 {
			due = start.Add(time.Duration(i) * time.Second / time.Duration(*rate))
			time.Sleep(time.Until(due))
		}
		key := keys[i%*devices]
		message := &pulsar.ProducerMessage{Payload: payload, Key: key, EventTime: start}
		if *properties {
			message.Properties = map[string]string{
				"ce_specversion": "1.0",
				"ce_id":          key + "-" + strconv.Itoa(i),
				"ce_source":      "/devices/" + key,
				"ce_type":        "reading",
				"ce_subject":     key,
				"ce_time":        "2026-11-23T06:00:00.000Z",
				"content-type":   "application/json",
				"tg_stream":      "bench.0123456789abcdef.telemetry",
				"tg_seq":         strconv.Itoa(i + 1),
				"tg_late":        "1",
			}
		}
		given := time.Now()
		wait.Add(1)
		producer.SendAsync(context.Background(), message, func(_ pulsar.MessageID, _ *pulsar.ProducerMessage, err error) {
			now := time.Now()
			waited.Add(int64(now.Sub(given)))
			latencies[i] = now.Sub(due)
			if err != nil {
				failed.Add(1)
			}
			wait.Done()
		})
	}
	if err := producer.FlushWithCtx(context.Background()); err != nil {
		log.Fatal(err)
	}
	wait.Wait()
	elapsed, busy := time.Since(start).Seconds(), processorTime()-used
	if failed.Load() > 0 {
		log.Fatalf("%d events failed", failed.Load())
	}
	each := func(total time.Duration) float64 { return total.Seconds() / float64(*events) }
	slices.Sort(latencies[:*events])
	percentile := func(p int) float64 { return latencies[(*events-1)*p/100].Seconds() * 1e3 }
	fmt.Printf(`{"events":%d,"events_per_s":%.0f,"cpu_us":%.3f,"latency_ms":%.3f,"p50_ms":%.3f,"p99_ms":%.3f}`+"\n",
		*events, float64(*events)/elapsed, each(busy)*1e6, each(time.Duration(waited.Load()))*1e3, percentile(50), percentile(99))
}

// From the first event to the last.
func receive(client pulsar.Client, topic string, events int) {
	consumer, err := client.Subscribe(pulsar.ConsumerOptions{
		Topic:                       topic,
		SubscriptionName:            "official-" + strconv.FormatInt(time.Now().UnixNano(), 36),
		SubscriptionInitialPosition: pulsar.SubscriptionPositionEarliest,
		ReceiverQueueSize:           10_000,
	})
	if err != nil {
		log.Fatal(err)
	}
	var start time.Time
	for i := 0; i < events; i++ {
		if _, err := consumer.Receive(context.Background()); err != nil {
			log.Fatal(err)
		}
		if i == 0 {
			start = time.Now()
		}
	}
	fmt.Printf("{\"events_per_s\":%.0f}\n", float64(events-1)/time.Since(start).Seconds())
	if err := consumer.Unsubscribe(); err != nil {
		log.Fatal(err)
	}
}

// User and system time of this process.
func processorTime() time.Duration {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		log.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
