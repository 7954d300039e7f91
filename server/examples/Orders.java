import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Produces ten orders, and consumes them in a group. Arguments: BOOTSTRAP_SERVERS TOPIC */
public class Orders {
    static final int ORDERS = 10;

    public static void main(String[] args) throws Exception {
        Map<String, Object> connection = Map.of("bootstrap.servers", args[0]);
        produce(connection, args[1]);
        consume(connection, args[1]);
    }

    static void produce(Map<String, Object> connection, String topic) throws Exception {
        var config = new HashMap<>(connection);
        // Retries then neither duplicate nor reorder records. Both are the defaults.
        config.put("enable.idempotence", true);
        config.put("acks", "all");
        config.put("compression.type", "lz4");
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            var results = new ArrayList<Future<RecordMetadata>>();
            for (int number = 0; number < ORDERS; number++) {
                // Records with the same key stay in order.
                results.add(producer.send(new ProducerRecord<>(topic, "customer-" + number % 3, "order-" + number)));
            }
            // A record is durable only once it is acknowledged. get() throws if the record has failed.
            for (var result : results) {
                result.get();
            }
        }
        System.out.println("produced " + ORDERS + " orders");
    }

    static void consume(Map<String, Object> connection, String topic) {
        var config = new HashMap<>(connection);
        config.put("group.id", topic + "-billing");
        config.put("group.protocol", "consumer");
        // A new group starts at the oldest record.
        config.put("auto.offset.reset", "earliest");
        config.put("enable.auto.commit", false);
        // Hides the records of aborted transactions.
        config.put("isolation.level", "read_committed");
        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            int consumed = 0;
            // A real application loops until it is stopped.
            while (consumed < ORDERS) {
                var records = consumer.poll(Duration.ofSeconds(1));
                for (var record : records) {
                    System.out.printf("consumed %s of %s from partition %d, offset %d%n",
                        record.value(), record.key(), record.partition(), record.offset());
                }
                if (!records.isEmpty()) {
                    // Commit after processing. A crash then repeats records, and skips none.
                    consumer.commitSync();
                }
                consumed += records.count();
            }
        }
    }
}
