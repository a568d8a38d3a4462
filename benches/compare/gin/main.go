// What Tidegate's HTTP ingest is compared with: a Gin server that hands events to Apache Pulsar's official Go client.
// The same program is the independent reader that counts what arrived.
//
//	gin -serve 127.0.0.1:8800 -answer at-once|after-receipt -pulsar pulsar://127.0.0.1:6650 -topic persistent://…
//	gin -read FILE -subscription NAME -pulsar … -topic …
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
	plog "github.com/apache/pulsar-client-go/pulsar/log"
	"github.com/gin-gonic/gin"
	"github.com/sirupsen/logrus"
)

// What a killed server had written to its socket may still be on its way to the broker when the end is asked for.
const onItsWay = time.Second

// The same length as Tidegate's.
var accepted = []byte("{\"accepted\":1,\"lane\":\"telemetry\",\"first\":100000,\"last\":100000}\n")

func main() {
	serve := flag.String("serve", "", "address to take events at")
	answer := flag.String("answer", "after-receipt", "at-once: before the broker has the event; after-receipt")
	read := flag.String("read", "", "write what arrives to this file, up to the end of standard input")
	subscription := flag.String("subscription", "reader", "where to read on; a new one begins at the topic's end")
	service := flag.String("pulsar", "pulsar://127.0.0.1:6650", "service URL")
	topic := flag.String("topic", "", "topic")
	flag.Parse()

	errorsOnly := logrus.New()
	errorsOnly.SetLevel(logrus.ErrorLevel)
	client, err := pulsar.NewClient(pulsar.ClientOptions{URL: *service, Logger: plog.NewLoggerWithLogrus(errorsOnly)})
	if err != nil {
		log.Fatal(err)
	}
	if *read != "" {
		err = readAll(client, *topic, *subscription, *read)
	} else {
		err = takeEvents(client, *topic, *serve, *answer == "at-once")
	}
	if err != nil {
		log.Fatal(err)
	}
}

func takeEvents(client pulsar.Client, topic, address string, atOnce bool) error {
	// The client keeps its defaults. A shorter batch delay costs it throughput.
	producer, err := client.CreateProducer(pulsar.ProducerOptions{Topic: topic})
	if err != nil {
		return err
	}
	gin.SetMode(gin.ReleaseMode)
	router := gin.New()
	router.POST("/v1/devices/:device/events", func(c *gin.Context) {
		body, err := io.ReadAll(c.Request.Body)
		if err != nil {
			c.Status(http.StatusBadRequest)
			return
		}
		message := &pulsar.ProducerMessage{Payload: body, Key: c.Param("device")}
		if atOnce {
			// Nobody is left to tell when it fails.
			producer.SendAsync(context.Background(), message, func(pulsar.MessageID, *pulsar.ProducerMessage, error) {})
		} else if _, err := producer.Send(c.Request.Context(), message); err != nil {
			c.String(http.StatusServiceUnavailable, "%v\n", err)
			return
		}
		c.Data(http.StatusAccepted, "application/json", accepted)
	})
	return router.Run(address)
}

// What a reader sends itself to know that it has seen all that came before.
const endKey = "the end"

// readAll writes a line for every message: device, number, microseconds since it was sent.
func readAll(client pulsar.Client, topic, subscription, path string) error {
	consumer, err := client.Subscribe(pulsar.ConsumerOptions{
		Topic:                       topic,
		SubscriptionName:            subscription,
		SubscriptionInitialPosition: pulsar.SubscriptionPositionLatest,
		ReceiverQueueSize:           5000,
	})
	if err != nil {
		return err
	}
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	out := bufio.NewWriter(file)
	fmt.Println("reading")
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		time.Sleep(onItsWay)
		if err := sendEnd(client, topic); err != nil {
			log.Fatal(err)
		}
	}()
	for {
		message, err := consumer.Receive(context.Background())
		if err != nil {
			return err
		}
		now := time.Now().UnixMicro()
		if message.Key() == endKey {
			break
		}
		var event struct {
			Device string `json:"device"`
			Seq    uint64 `json:"seq"`
			SentUs int64  `json:"sent_us"`
		}
		if err := json.Unmarshal(message.Payload(), &event); err != nil {
			return err
		}
		fmt.Fprintf(out, "%s\t%d\t%d\n", event.Device, event.Seq, now-event.SentUs)
	}
	if err := errors.Join(out.Flush(), file.Close()); err != nil {
		return err
	}
	return consumer.Unsubscribe()
}

func sendEnd(client pulsar.Client, topic string) error {
	producer, err := client.CreateProducer(pulsar.ProducerOptions{Topic: topic})
	if err != nil {
		return err
	}
	_, err = producer.Send(context.Background(), &pulsar.ProducerMessage{Key: endKey})
	return err
}
