// Sends the kinds of messages that only Pulsar's Java client can write. The property "case" names the kind.
// Usage: java PulsarProducer SERVICE_URL TOPIC

import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.*;

public class PulsarProducer {
    public static class Reading {
        public String unit = "degrees Celsius, by the door";
        public int errors = 0;
    }

    public static void main(String[] args) throws Exception {
        try (PulsarClient client = PulsarClient.builder().serviceUrl(args[0]).build()) {
            for (boolean batch : new boolean[] {false, true}) {
                Producer<byte[]> producer = client.newProducer().topic(args[1]).enableBatching(batch)
                    .batchingMaxPublishDelay(1, TimeUnit.MINUTES).compressionType(CompressionType.SNAPPY).create();
                producer.newMessage().property("case", "text key").keyBytes("press-7".getBytes())
                    .value("open ".repeat(2000).getBytes()).sendAsync();
                producer.newMessage().property("case", "binary key").keyBytes(new byte[] {0, 7}).value("1".getBytes()).sendAsync();
                producer.newMessage().property("case", "null").key("press-7").value(null).sendAsync();
                producer.flush();
            }
            client.newProducer().topic(args[1]).enableBatching(false).enableChunking(true).chunkMaxMessageSize(1000).create()
                .newMessage().property("case", "chunked").value(("[" + "1,".repeat(4999) + "1]").getBytes()).send();
            client.newProducer(Schema.AVRO(Reading.class)).topic(args[1]).create()
                .newMessage().property("case", "avro").value(new Reading()).send();
        }
    }
}
