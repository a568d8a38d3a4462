// Checks a broker with Pulsar's Go client. tests/broker/embedded/clients.py describes the arguments and has the same cases.
package main

import (
	"bytes"
	"context"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
)

const (
	wait = 90 * time.Second
	keys = 50
)

type (
	producerOptions = pulsar.ProducerOptions
	consumerOptions = pulsar.ConsumerOptions
)

var (
	client pulsar.Client
	topic  string
	ctx    context.Context
	single = producerOptions{DisableBatching: true}
	// Only Flush ends a batch.
	batched = producerOptions{BatchingMaxPublishDelay: 10 * time.Minute}
)

func main() {
	cases := map[string]func(){
		"metadata": metadata, "batches": batches, "compression": compression, "chunking": chunking, "schemas": schemas,
		"readers": readers, "exclusive": exclusive, "shared": shared, "failover": failover, "key_shared": keyShared,
		"seek": seek, "cumulative": cumulative, "negative": negative, "partitioned": partitioned,
		"deduplication": deduplication, "reconnect": reconnect, "unsupported": unsupported,
	}
	client = must(pulsar.NewClient(pulsar.ClientOptions{URL: os.Args[1]}))
	for _, name := range os.Args[3:] {
		var cancel func()
		ctx, cancel = context.WithTimeout(context.Background(), 4*wait)
		topic = "persistent://" + os.Args[2] + "/" + name
		cases[name]()
		cancel()
		fmt.Println("ok:", name)
	}
	client.Close()
}

func metadata() {
	consumer := subscribe(consumerOptions{})
	for name, options := range map[string]producerOptions{"single": single, "batch": batched} {
		options.Name = name
		ids := sendAll(produce(options), &pulsar.ProducerMessage{
			Payload: []byte{0, 255}, Key: "press-7", OrderingKey: "line-1",
			Properties: map[string]string{"unit": "°C"}, EventTime: time.UnixMilli(1234),
		}, &pulsar.ProducerMessage{Payload: []byte{1}})() // this client discards an empty message outside a batch
		found := receive(consumer, 2)
		full, bare := found[0], found[1]
		same([]any{full.Payload(), full.Key(), full.OrderingKey()}, "[[0 255] press-7 line-1]")
		same([]any{full.Properties(), full.EventTime().UnixMilli(), full.ProducerName()}, "[map[unit:°C] 1234 "+name+"]")
		same([]any{bare.Payload(), bare.Properties()}, "[[1] map[]]")
		same([]any{full.ID(), bare.ID()}, ids)
	}
}

func batches() {
	// A batch is larger than the consumer's queue, so the broker must send more messages than it has permits.
	consumer, producer := subscribe(consumerOptions{ReceiverQueueSize: 10}), produce(batched)
	for first := 0; first < 300; first += 100 {
		send(producer, span(first, first+100)...)
	}
	// The second batch lacks one acknowledgment, so only that batch comes again.
	for n, message := range expect(consumer, span(0, 300)...) {
		same(message.ID().BatchIdx(), n%100)
		if n != 100 {
			check(consumer.Ack(message))
		}
	}
	consumer.Close()
	send(producer, 300)
	expect(subscribe(consumerOptions{}), append(span(100, 200), 300)...)
}

func compression() {
	consumer := subscribe(consumerOptions{})
	for _, kind := range []pulsar.CompressionType{pulsar.LZ4, pulsar.ZLib, pulsar.ZSTD, pulsar.SNAPPY} {
		for _, options := range []producerOptions{single, batched} {
			options.CompressionType = kind
			content := bytes.Repeat([]byte{byte(kind)}, 8000)
			sendAll(produce(options), &pulsar.ProducerMessage{Payload: content}, &pulsar.ProducerMessage{Payload: content})()
			for _, message := range receive(consumer, 2) {
				same(message.Payload(), content)
			}
		}
	}
}

func chunking() {
	consumer, large := subscribe(consumerOptions{}), make([]byte, 6<<20)
	rand.New(rand.NewSource(1)).Read(large)
	_, err := produce(single).Send(ctx, &pulsar.ProducerMessage{Payload: large})
	refused(err, "MaxMessageSize")
	producer := produce(producerOptions{DisableBatching: true, EnableChunking: true})
	must(producer.Send(ctx, &pulsar.ProducerMessage{Payload: large}))
	send(producer, 1)
	same(bytes.Equal(receive(consumer, 1)[0].Payload(), large), true)
	expect(consumer, 1)
}

func schemas() {
	schema := pulsar.NewAvroSchema(`{"type":"record","name":"Reading","fields":[{"name":"value","type":"int"}]}`, nil)
	consumer := subscribe(consumerOptions{Schema: schema})
	must(produce(producerOptions{Schema: schema}).Send(ctx, &pulsar.ProducerMessage{Value: map[string]any{"value": 180}}))
	var reading map[string]any
	check(receive(consumer, 1)[0].GetSchemaValue(&reading))
	same(reading, "map[value:180]")
}

func readers() {
	same(len(readAll(pulsar.EarliestMessageID(), false)), 0)
	producer := produce(batched)
	send(producer, span(0, 5)...)
	send(producer, span(5, 10)...)
	messages := readAll(pulsar.EarliestMessageID(), false)
	same(numbers(messages), span(0, 10))
	same(numbers(readAll(messages[6].ID(), false)), span(7, 10))
	same(numbers(readAll(messages[6].ID(), true)), span(6, 10))
	latest := must(client.CreateReader(pulsar.ReaderOptions{Topic: topic, StartMessageID: pulsar.LatestMessageID()}))
	send(producer, 10)
	same(string(must(latest.Next(ctx)).Payload()), 10)
}

func exclusive() {
	consumer := subscribe(consumerOptions{})
	_, err := client.Subscribe(consumerOptions{Topic: topic, SubscriptionName: "test"})
	refused(err, "ConsumerBusy")
	send(produce(single), span(0, 6)...)
	messages := expect(consumer, span(0, 6)...)
	acknowledge(consumer, messages[0], messages[2], messages[4])
	consumer.Close()
	consumer = subscribe(consumerOptions{})
	expect(consumer, 1, 3, 5)
	check(consumer.Unsubscribe())
	expect(subscribe(consumerOptions{}), span(0, 6)...)
}

func shared() {
	options := consumerOptions{Type: pulsar.Shared, ReceiverQueueSize: 5}
	leaving, staying := subscribe(options), subscribe(options)
	send(produce(single), span(0, 40)...)
	done, first := receive(leaving, 2)[:1], receive(staying, 2)
	acknowledge(leaving, done...)
	leaving.Close()
	found := numbers(slices.Concat(done, first, receive(staying, 37)))
	slices.Sort(found)
	same(found, span(0, 40))
}

func failover() {
	active := subscribe(consumerOptions{Type: pulsar.Failover, Name: "a"})
	standby := subscribe(consumerOptions{Type: pulsar.Failover, Name: "b"})
	producer := produce(single)
	send(producer, 0)
	if _, receivers := receiveAny(active, standby, 1); receivers[0] == standby.Name() {
		active, standby = standby, active
	}
	send(producer, span(1, 10)...)
	acknowledge(active, expect(active, span(1, 10)...)[:4]...)
	// The standby gets nothing yet. The wait also keeps Pulsar from skipping; see src/cloud/store/contiguity.rs.
	time.Sleep(2 * time.Second)
	same(len(standby.Chan()), 0)
	active.Close()
	expect(standby, span(5, 10)...)
}

func keyShared() {
	first, producer := subscribe(consumerOptions{Type: pulsar.KeyShared}), produce(single)
	send(producer, span(0, 100)...)
	held := expect(first, span(0, 100)...)
	second := subscribe(consumerOptions{Type: pulsar.KeyShared})
	send(producer, span(100, 200)...)
	// The first consumer still works on every key.
	time.Sleep(300 * time.Millisecond)
	same(len(second.Chan()), 0)
	acknowledge(first, held...)
	messages, receivers := receiveAny(first, second, 100)
	expectOrderPerKey(messages, span(100, 200))
	owners, busy := map[string]bool{}, map[string]bool{}
	for n, name := range receivers {
		owners[name+messages[n].Key()], busy[name] = true, true
	}
	same([]int{len(owners), len(busy)}, []int{keys, 2})
	send(producer, span(200, 300)...)
	receive(first, 1)
	first.Close()
	send(producer, span(300, 400)...)
	expectOrderPerKey(receive(second, 200), span(200, 400))
}

func seek() {
	consumer, producer := subscribe(consumerOptions{StartMessageIDInclusive: true}), produce(single)
	for n := range 6 {
		send(producer, n)
		time.Sleep(2 * time.Millisecond) // for distinct publish times
	}
	messages := expect(consumer, span(0, 6)...)
	check(consumer.Seek(messages[2].ID()))
	expect(consumer, span(2, 6)...)
	consumer.Close()
	consumer = subscribe(consumerOptions{})
	expect(consumer, span(2, 6)...)
	check(consumer.SeekByTime(messages[4].PublishTime()))
	expect(consumer, 4, 5)
}

func cumulative() {
	consumer := subscribe(consumerOptions{AckWithResponse: true})
	ids := send(produce(single), span(0, 10)...)
	same(must(consumer.GetLastMessageIDs())[0].EntryID(), ids[9].EntryID())
	check(consumer.AckCumulative(expect(consumer, span(0, 10)...)[6]))
	consumer.Close()
	expect(subscribe(consumerOptions{}), 7, 8, 9)
}

func negative() {
	consumer := subscribe(consumerOptions{Type: pulsar.Shared, NackRedeliveryDelay: 100 * time.Millisecond})
	send(produce(single), 0, 1, 2)
	message := expect(consumer, 0, 1, 2)[1]
	for count := 1; count <= 2; count++ {
		consumer.Nack(message)
		message = expect(consumer, 1)[0]
		same(message.RedeliveryCount(), count)
	}
}

func partitioned() {
	same(len(must(client.TopicPartitions(topic))), 3)
	consumer := subscribe(consumerOptions{})
	send(produce(single), span(0, 200)...)
	messages, topics := receive(consumer, 200), map[string]bool{}
	expectOrderPerKey(messages, span(0, 200))
	for _, message := range messages {
		topics[message.Topic()] = true
	}
	same(len(topics), 3)
}

func deduplication() {
	options := producerOptions{Topic: topic, Name: "press", DisableBatching: true}
	producer := produce(options)
	_, err := client.CreateProducer(options)
	refused(err, "ProducerBusy")
	repeat := func(sequence ...int64) {
		for _, n := range sequence {
			must(producer.Send(ctx, &pulsar.ProducerMessage{Payload: fmt.Append(nil, n), SequenceID: &n}))
		}
	}
	repeat(0, 1, 2, 1, 2, 3)
	producer.Close()
	producer = produce(options)
	repeat(3, 4)
	same(numbers(readAll(pulsar.EarliestMessageID(), false)), span(0, 5))
}

func reconnect() {
	consumer, producer := subscribe(consumerOptions{}), produce(producerOptions{DisableBatching: true, SendTimeout: -1})
	send(producer, span(0, 10)...)
	expect(consumer, span(0, 10)...)
	ask("kill")
	stored := sendAll(producer, numbered(span(10, 20))...)
	ask("start")
	stored()
	expect(consumer, span(0, 20)...)
	same(numbers(readAll(pulsar.EarliestMessageID(), false)), span(0, 20))
}

// Only for the embedded broker. This client drops the text of an error about partitions, and returns only its code.
func unsupported() {
	_, err := client.CreateProducer(producerOptions{Topic: "non-" + topic})
	refused(err, "NotAllowedError")
	_, err = pulsar.NewClient(pulsar.ClientOptions{URL: os.Args[1], EnableTransaction: true})
	refused(err, "NotAllowedError")
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// Compares the printed forms.
func same(found, expected any) {
	if fmt.Sprint(found) != fmt.Sprint(expected) {
		panic(fmt.Sprintf("expected %v, found %v", expected, found))
	}
}

func refused(err error, text string) {
	if err == nil || !strings.Contains(err.Error(), text) {
		panic(fmt.Sprintf("expected an error with %q, found %v", text, err))
	}
}

func ask(action string) {
	fmt.Println(action)
	must(fmt.Scanln())
}

func span(first, end int) (all []int) {
	for n := first; n < end; n++ {
		all = append(all, n)
	}
	return all
}

func produce(options producerOptions) pulsar.Producer {
	options.Topic = topic
	return must(client.CreateProducer(options))
}

func subscribe(options consumerOptions) pulsar.Consumer {
	options.Topic, options.SubscriptionName = topic, "test"
	options.SubscriptionInitialPosition = pulsar.SubscriptionPositionEarliest
	return must(client.Subscribe(options))
}

// Sends without waiting. Returns a function that waits for the IDs.
func sendAll(producer pulsar.Producer, messages ...*pulsar.ProducerMessage) func() []pulsar.MessageID {
	ids, done := make([]pulsar.MessageID, len(messages)), make(chan error, len(messages))
	for n, message := range messages {
		producer.SendAsync(ctx, message, func(id pulsar.MessageID, _ *pulsar.ProducerMessage, err error) {
			ids[n] = id
			done <- err
		})
	}
	return func() []pulsar.MessageID {
		check(producer.FlushWithCtx(ctx))
		for range messages {
			check(<-done)
		}
		return ids
	}
}

func numbered(all []int) (messages []*pulsar.ProducerMessage) {
	for _, n := range all {
		messages = append(messages, &pulsar.ProducerMessage{Payload: fmt.Append(nil, n), Key: fmt.Sprint("key-", n%keys)})
	}
	return messages
}

func send(producer pulsar.Producer, all ...int) []pulsar.MessageID {
	return sendAll(producer, numbered(all)...)()
}

func receive(consumer pulsar.Consumer, count int) (messages []pulsar.Message) {
	limited, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	for range count {
		messages = append(messages, must(consumer.Receive(limited)))
	}
	return messages
}

// Receives and acknowledges from whichever consumer has a message. Also returns the consumer's name for each message.
func receiveAny(a, b pulsar.Consumer, count int) (messages []pulsar.Message, receivers []string) {
	for range count {
		var next pulsar.ConsumerMessage
		select {
		case next = <-a.Chan():
		case next = <-b.Chan():
		case <-time.After(wait):
			panic(fmt.Sprintf("received %d of %d", len(messages), count))
		}
		acknowledge(next.Consumer, next.Message)
		messages, receivers = append(messages, next.Message), append(receivers, next.Consumer.Name())
	}
	return messages, receivers
}

func acknowledge(consumer pulsar.Consumer, messages ...pulsar.Message) {
	for _, message := range messages {
		check(consumer.Ack(message))
	}
}

func numbers(messages []pulsar.Message) (all []int) {
	for _, message := range messages {
		all = append(all, must(strconv.Atoi(string(message.Payload()))))
	}
	return all
}

func expect(consumer pulsar.Consumer, expected ...int) []pulsar.Message {
	messages := receive(consumer, len(expected))
	same(numbers(messages), expected)
	return messages
}

func expectOrderPerKey(messages []pulsar.Message, expected []int) {
	found, byKey := numbers(messages), func(a, b int) int { return a%keys - b%keys }
	slices.SortStableFunc(found, byKey)
	slices.SortStableFunc(expected, byKey)
	same(found, expected)
}

func readAll(start pulsar.MessageID, inclusive bool) (messages []pulsar.Message) {
	reader := must(client.CreateReader(pulsar.ReaderOptions{Topic: topic, StartMessageID: start, StartMessageIDInclusive: inclusive}))
	defer reader.Close()
	for reader.HasNext() {
		messages = append(messages, must(reader.Next(ctx)))
	}
	return messages
}
