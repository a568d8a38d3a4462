// Checks a broker with Pulsar's Java client. tests/broker/embedded/clients.py describes the arguments and has the same cases.

import static java.util.concurrent.TimeUnit.*;
import static org.apache.pulsar.client.api.SubscriptionType.*;

import java.io.PrintStream;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.*;
import org.apache.pulsar.client.api.*;
import org.apache.pulsar.shade.org.apache.pulsar.common.util.Murmur3_32Hash;

public class PulsarCases {
    static final int WAIT_SECONDS = 90, KEYS = 50;
    static final Scanner INPUT = new Scanner(System.in);
    static final PrintStream OUTPUT = System.out;
    static PulsarClient client;
    static String url, topic;

    public static class Reading {
        public int value = 180;
    }

    public static class ReadingWithUnit {
        public int value = 181;
        public String unit = "bar";
    }

    public static void main(String[] args) {
        System.setOut(System.err); // for the client's log
        url = args[0];
        try {
            client = PulsarClient.builder().serviceUrl(url).build();
            for (String name : Arrays.copyOfRange(args, 2, args.length)) {
                topic = "persistent://" + args[1] + "/" + name;
                PulsarCases.class.getDeclaredMethod(name).invoke(null);
                OUTPUT.println("ok: " + name);
            }
            client.close();
        } catch (Exception error) {
            (error.getCause() == null ? error : error.getCause()).printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    static void metadata() throws Exception {
        var consumer = consumer(Exclusive).subscribe();
        for (boolean batch : List.of(false, true)) {
            var producer = producer(batch).producerName("batch-" + batch).create();
            var id = producer.newMessage().value(new byte[] {0, -1}).key("press-7").orderingKey("line-1".getBytes())
                .property("unit", "\u00b0C").eventTime(1234).sendAsync();
            producer.sendAsync(new byte[0]);
            producer.flush();
            Message<byte[]> full = next(consumer), empty = next(consumer);
            same(List.of(Arrays.toString(full.getData()), full.getKey(), new String(full.getOrderingKey())), "[[0, -1], press-7, line-1]");
            same(List.of(full.getProperties(), full.getEventTime(), full.getProducerName()), "[{unit=\u00b0C}, 1234, batch-" + batch + "]");
            same(List.of(empty.getData().length, empty.getProperties()), "[0, {}]");
            same(full.getMessageId(), id.get());
        }
    }

    static void batches() throws Exception {
        // A batch is larger than the consumer's queue, so the broker must send more messages than it has permits.
        // Client 5.0.2 acknowledges single messages of a batch by default. Pulsar 4.0.7 ignores that, but the embedded broker does not.
        var consumer = consumer(Exclusive).receiverQueueSize(10).enableBatchIndexAcknowledgment(false).subscribe();
        var producer = producer(true).create();
        for (int first = 0; first < 300; first += 100) send(producer, span(first, first + 100));
        var messages = expect(consumer, span(0, 300));
        same(((MessageIdAdv) messages.get(299).getMessageId()).getBatchIndex(), 99);
        // The second batch lacks one acknowledgment, so only that batch comes again.
        messages.remove(100);
        acknowledge(consumer, messages);
        consumer.close();
        send(producer, List.of(300));
        consumer = consumer(Exclusive).subscribe();
        expect(consumer, span(100, 200));
        expect(consumer, List.of(300));
    }

    static void compression() throws Exception {
        var consumer = consumer(Exclusive).subscribe();
        for (var kind : CompressionType.values()) {
            for (boolean batch : List.of(false, true)) {
                var producer = producer(batch).compressionType(kind).create();
                var content = kind.name().repeat(2000);
                for (int n = 0; n < 3; n++) producer.sendAsync(content.getBytes());
                producer.flush();
                for (var message : receive(consumer, 3)) same(new String(message.getData()), content);
            }
        }
    }

    static void chunking() throws Exception {
        var consumer = consumer(Exclusive).subscribe();
        var large = new byte[6 << 20];
        new Random(1).nextBytes(large);
        refused("InvalidMessageException", () -> producer(false).create().send(large));
        var producer = producer(false).enableChunking(true).create();
        producer.send(large);
        send(producer, List.of(1));
        same(Arrays.equals(next(consumer).getData(), large), true);
        expect(consumer, List.of(1));
    }

    static void schemas() throws Exception {
        client.newProducer(Schema.AVRO(Reading.class)).topic(topic).create().send(new Reading());
        client.newProducer(Schema.AVRO(ReadingWithUnit.class)).topic(topic).create().send(new ReadingWithUnit());
        // Both readers ask the broker for the schema that each message was written with.
        var typed = client.newReader(Schema.AVRO(Reading.class)).topic(topic).startMessageId(MessageId.earliest).create();
        var generic = client.newReader(Schema.AUTO_CONSUME()).topic(topic).startMessageId(MessageId.earliest).create();
        for (int value : List.of(180, 181)) {
            same(typed.readNext(WAIT_SECONDS, SECONDS).getValue().value, value);
            same(generic.readNext(WAIT_SECONDS, SECONDS).getValue().getField("value"), value);
        }
    }

    static void readers() throws Exception {
        same(readAll(reader(MessageId.earliest)), "[]");
        var producer = producer(true).create();
        send(producer, span(0, 5));
        send(producer, span(5, 10));
        var messages = readAll(reader(MessageId.earliest));
        same(numbers(messages), span(0, 10));
        same(numbers(readAll(reader(messages.get(6).getMessageId()))), span(7, 10));
        same(numbers(readAll(reader(messages.get(6).getMessageId()).startMessageIdInclusive())), span(6, 10));
        var latest = reader(MessageId.latest).create();
        same(latest.hasMessageAvailable(), false);
        send(producer, List.of(10));
        same(new String(latest.readNext(WAIT_SECONDS, SECONDS).getData()), 10);
    }

    static void exclusive() throws Exception {
        var consumer = consumer(Exclusive).subscribe();
        refused("ConsumerBusyException", () -> consumer(Exclusive).subscribe());
        send(producer(false).create(), span(0, 6));
        var messages = expect(consumer, span(0, 6));
        acknowledge(consumer, List.of(messages.get(0), messages.get(2), messages.get(4)));
        consumer.close();
        consumer = consumer(Exclusive).subscribe();
        expect(consumer, List.of(1, 3, 5));
        consumer.unsubscribe();
        expect(consumer(Exclusive).subscribe(), span(0, 6));
    }

    static void shared() throws Exception {
        var leaving = consumer(Shared).receiverQueueSize(5).subscribe();
        var staying = consumer(Shared).receiverQueueSize(5).subscribe();
        send(producer(false).create(), span(0, 40));
        var messages = receive(staying, 2);
        messages.add(receive(leaving, 2).get(0));
        leaving.acknowledge(messages.get(2));
        leaving.close();
        messages.addAll(receive(staying, 37));
        same(numbers(messages).stream().sorted().toList(), span(0, 40));
    }

    static void failover() throws Exception {
        var consumers = new ArrayList<Consumer<byte[]>>();
        for (var name : List.of("a", "b")) consumers.add(consumer(Failover).consumerName(name).subscribe());
        var producer = producer(false).create();
        send(producer, List.of(0));
        var active = receiveAny(consumers, 1).get(0).consumer();
        send(producer, span(1, 10));
        acknowledge(active, expect(active, span(1, 10)).subList(0, 4));
        consumers.remove(active);
        // The standby gets nothing yet. The wait also keeps Pulsar from skipping; see src/cloud/store/contiguity.rs.
        same(consumers.get(0).receive(2000, MILLISECONDS), null);
        active.close();
        expect(consumers.get(0), span(5, 10));
    }

    static void key_shared() throws Exception {
        var first = consumer(Key_Shared).subscribe();
        var producer = producer(false).create();
        send(producer, span(0, 100));
        var held = expect(first, span(0, 100));
        var second = consumer(Key_Shared).subscribe();
        send(producer, span(100, 200));
        // The first consumer still works on every key.
        same(second.receive(300, MILLISECONDS), null);
        acknowledge(first, held);
        var found = receiveAny(List.of(first, second), 100);
        expectOrderPerKey(found.stream().map(Received::message).toList(), span(100, 200));
        same(found.stream().map(one -> List.of(one.consumer(), one.message().getKey())).distinct().count(), KEYS);
        same(found.stream().map(Received::consumer).distinct().count(), 2);
        send(producer, span(200, 300));
        next(first);
        first.close();
        send(producer, span(300, 400));
        expectOrderPerKey(receive(second, 200), span(200, 400));
    }

    static void seek() throws Exception {
        var consumer = consumer(Exclusive).startMessageIdInclusive().subscribe();
        var producer = producer(false).create();
        for (int n : span(0, 6)) {
            send(producer, List.of(n));
            Thread.sleep(2); // for distinct publish times
        }
        var messages = expect(consumer, span(0, 6));
        consumer.acknowledgeCumulative(messages.get(5));
        consumer.seek(messages.get(2).getMessageId());
        expect(consumer, span(2, 6));
        consumer.seek(MessageId.earliest);
        expect(consumer, span(0, 6));
        consumer.seek(messages.get(4).getPublishTime());
        expect(consumer, span(4, 6));
    }

    static void cumulative() throws Exception {
        var consumer = consumer(Exclusive).isAckReceiptEnabled(true).subscribe();
        send(producer(false).create(), span(0, 10));
        var messages = expect(consumer, span(0, 10));
        same(consumer.getLastMessageIds().get(0).compareTo(messages.get(9).getMessageId()), 0);
        consumer.acknowledgeCumulative(messages.get(6));
        consumer.close();
        expect(consumer(Exclusive).subscribe(), span(7, 10));
    }

    static void negative() throws Exception {
        var consumer = consumer(Shared).negativeAckRedeliveryDelay(100, MILLISECONDS).subscribe();
        send(producer(false).create(), span(0, 3));
        var message = expect(consumer, span(0, 3)).get(1);
        for (int count : span(1, 3)) {
            consumer.negativeAcknowledge(message);
            message = expect(consumer, List.of(1)).get(0);
            same(message.getRedeliveryCount(), count);
        }
    }

    static void partitioned() throws Exception {
        same(client.getPartitionsForTopic(topic, false).get().size(), 3);
        refused("TopicDoesNotExistException", () -> client.getPartitionsForTopic(topic + "-missing", false).get());
        var consumer = consumer(Exclusive).subscribe();
        send(producer(false).create(), span(0, 200));
        var messages = receive(consumer, 200);
        expectOrderPerKey(messages, span(0, 200));
        same(messages.stream().map(Message::getTopicName).distinct().count(), 3);
    }

    static void deduplication() throws Exception {
        var named = producer(false).producerName("press");
        var producer = named.create();
        refused("ProducerBusyException", named::create);
        for (int n : List.of(0, 1, 2, 1, 2, 3)) message(producer, n).sequenceId(n).send();
        producer.close();
        producer = named.create();
        same(producer.getLastSequenceId(), 3);
        for (int n : List.of(3, 4)) message(producer, n).sequenceId(n).send();
        same(numbers(readAll(reader(MessageId.earliest))), span(0, 5));
    }

    static void reconnect() throws Exception {
        var consumer = consumer(Exclusive).subscribe();
        var producer = producer(false).sendTimeout(0, SECONDS).create();
        send(producer, span(0, 10));
        expect(consumer, span(0, 10));
        ask("kill");
        var stored = sendAll(producer, span(10, 20));
        ask("start");
        stored.get(WAIT_SECONDS, SECONDS);
        expect(consumer, span(0, 20));
        same(numbers(readAll(reader(MessageId.earliest))), span(0, 20));
    }

    // Only this client runs the next six cases.

    static void delayed() throws Exception {
        var consumer = consumer(Shared).subscribe();
        var producer = producer(false).create();
        long due = System.currentTimeMillis() + 3000;
        message(producer, 1).deliverAt(due).send();
        expect(consumer, List.of(1));
        // Pulsar may deliver one second early.
        same(System.currentTimeMillis() >= due - 1100, true);
    }

    static void pattern() throws Exception {
        for (int n : span(0, 3)) send(client.newProducer().topic(topic + "-" + n).create(), List.of(n));
        var consumer = client.newConsumer().topicsPattern(topic + "-[12]").subscriptionName("test")
            .subscriptionInitialPosition(SubscriptionInitialPosition.Earliest).subscribe();
        same(numbers(receive(consumer, 2)).stream().sorted().toList(), span(1, 3));
    }

    static void dead_letter() throws Exception {
        var policy = DeadLetterPolicy.builder().maxRedeliverCount(1).deadLetterTopic(topic + "-dead").initialSubscriptionName("test");
        var consumer = consumer(Shared).negativeAckRedeliveryDelay(100, MILLISECONDS).deadLetterPolicy(policy.build()).subscribe();
        send(producer(false).create(), List.of(7));
        for (int n = 0; n < 2; n++) consumer.negativeAcknowledge(next(consumer));
        topic += "-dead";
        expect(consumer(Shared).subscribe(), List.of(7));
    }

    static void sticky() throws Exception {
        var low = consumer(Key_Shared).keySharedPolicy(KeySharedPolicy.stickyHashRange().ranges(Range.of(0, 32767))).subscribe();
        var high = consumer(Key_Shared).keySharedPolicy(KeySharedPolicy.stickyHashRange().ranges(Range.of(32768, 65535))).subscribe();
        send(producer(false).create(), span(0, KEYS));
        for (var one : receiveAny(List.of(low, high), KEYS)) {
            same(Murmur3_32Hash.getInstance().makeHash(one.message().getKeyBytes()) % 65536 < 32768, one.consumer() == low);
        }
    }

    static void table_view() throws Exception {
        send(producer(true).create(), List.of(1, 2, KEYS + 1));
        var table = client.newTableView(Schema.BYTES).topic(topic).create();
        same(List.of(table.size(), new String(table.get("key-1"))), List.of(2, KEYS + 1));
    }

    static void exclusive_producer() throws Exception {
        var first = producer(false).accessMode(ProducerAccessMode.Exclusive).create();
        refused("ProducerFencedException", () -> producer(false).accessMode(ProducerAccessMode.Exclusive).create());
        var waiting = producer(false).accessMode(ProducerAccessMode.WaitForExclusive).createAsync();
        send(first, List.of(0));
        same(waiting.isDone(), false);
        first.close();
        send(waiting.get(WAIT_SECONDS, SECONDS), List.of(1));
        same(numbers(readAll(reader(MessageId.earliest))), span(0, 2));
    }

    /** Only for the embedded broker. */
    static void unsupported() throws Exception {
        refused("non-persistent", () -> client.newProducer().topic("non-" + topic).create());
        refused("transactions", () -> PulsarClient.builder().serviceUrl(url).enableTransaction(true).build());
    }

    /** Compares the printed forms. */
    static void same(Object found, Object expected) {
        if (!String.valueOf(found).equals(String.valueOf(expected))) throw new AssertionError("expected " + expected + ", found " + found);
    }

    static void refused(String text, Callable<?> action) {
        try {
            action.call();
        } catch (Exception error) {
            if (error.toString().contains(text)) return;
            throw new AssertionError("expected an error with " + text, error);
        }
        throw new AssertionError("expected an error with " + text);
    }

    static void ask(String action) {
        OUTPUT.println(action);
        INPUT.nextLine();
    }

    static List<Integer> span(int first, int end) {
        return IntStream.range(first, end).boxed().toList();
    }

    /** Only flush() ends a batch. */
    static ProducerBuilder<byte[]> producer(boolean batch) {
        return client.newProducer().topic(topic).enableBatching(batch).batchingMaxPublishDelay(10, MINUTES);
    }

    static ConsumerBuilder<byte[]> consumer(SubscriptionType type) {
        return client.newConsumer().topic(topic).subscriptionName("test").subscriptionType(type)
            .subscriptionInitialPosition(SubscriptionInitialPosition.Earliest);
    }

    static ReaderBuilder<byte[]> reader(MessageId start) {
        return client.newReader().topic(topic).startMessageId(start);
    }

    static TypedMessageBuilder<byte[]> message(Producer<byte[]> producer, int n) {
        return producer.newMessage().key("key-" + n % KEYS).value(String.valueOf(n).getBytes());
    }

    static CompletableFuture<Void> sendAll(Producer<byte[]> producer, List<Integer> numbers) {
        return CompletableFuture.allOf(numbers.stream().map(n -> message(producer, n).sendAsync()).toArray(CompletableFuture[]::new));
    }

    static void send(Producer<byte[]> producer, List<Integer> numbers) throws Exception {
        var stored = sendAll(producer, numbers);
        producer.flush();
        stored.get(WAIT_SECONDS, SECONDS);
    }

    static Message<byte[]> next(Consumer<byte[]> consumer) throws Exception {
        return Objects.requireNonNull(consumer.receive(WAIT_SECONDS, SECONDS), "no message arrived");
    }

    static List<Message<byte[]>> receive(Consumer<byte[]> consumer, int count) throws Exception {
        var messages = new ArrayList<Message<byte[]>>();
        while (messages.size() < count) messages.add(next(consumer));
        return messages;
    }

    record Received(Consumer<byte[]> consumer, Message<byte[]> message) {}

    /** Receives and acknowledges from whichever consumer has a message. */
    static List<Received> receiveAny(List<Consumer<byte[]>> consumers, int count) throws Exception {
        var found = new ArrayList<Received>();
        long deadline = System.nanoTime() + SECONDS.toNanos(WAIT_SECONDS);
        while (found.size() < count) {
            if (System.nanoTime() > deadline) throw new AssertionError("received " + found.size() + " of " + count);
            for (var consumer : consumers) {
                var message = consumer.receive(5, MILLISECONDS);
                if (message == null) continue;
                consumer.acknowledge(message);
                found.add(new Received(consumer, message));
            }
        }
        return found;
    }

    static void acknowledge(Consumer<byte[]> consumer, List<Message<byte[]>> messages) throws Exception {
        for (var message : messages) consumer.acknowledge(message);
    }

    static List<Integer> numbers(List<Message<byte[]>> messages) {
        return messages.stream().map(message -> Integer.valueOf(new String(message.getData()))).toList();
    }

    static List<Message<byte[]>> expect(Consumer<byte[]> consumer, List<Integer> expected) throws Exception {
        var messages = receive(consumer, expected.size());
        same(numbers(messages), expected);
        return messages;
    }

    static void expectOrderPerKey(List<Message<byte[]>> messages, List<Integer> expected) {
        Comparator<Integer> byKey = Comparator.comparing(n -> n % KEYS);
        same(numbers(messages).stream().sorted(byKey).toList(), expected.stream().sorted(byKey).toList());
    }

    static List<Message<byte[]>> readAll(ReaderBuilder<byte[]> builder) throws Exception {
        var messages = new ArrayList<Message<byte[]>>();
        try (var reader = builder.create()) {
            while (reader.hasMessageAvailable()) messages.add(Objects.requireNonNull(reader.readNext(WAIT_SECONDS, SECONDS)));
        }
        return messages;
    }
}
