import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.header.internals.RecordHeader;
import org.apache.kafka.common.serialization.*;

/**
 * The client for test_log_cleanup.py. Commands:
 *
 *   write HOST:PORT [NAME=VALUE...]  produce a fixed set of records, with extra topic configs for this broker
 *   age HOST:PORT                    set a retention of one hour on the time-limited topics
 *   read HOST:PORT                   print the remaining records
 *
 * Explicit flushes make batches, and therefore segments, identical on every broker. Data that should expire uses no
 * transactions, because transaction markers carry the current time.
 */
public class LogCleanup {
    static final int PARTITIONS = 2, ROUNDS = 420;
    static final long HOUR = 3_600_000;

    /** The cleanup configuration of each topic, by name. */
    static Map<String, Map<String, String>> topics() {
        Map<String, Map<String, String>> topics = new LinkedHashMap<>();
        topics.put("compacted", Map.of("cleanup.policy", "compact"));
        topics.put("both", Map.of("cleanup.policy", "compact,delete", "retention.ms", "-1"));
        topics.put("by-size", Map.of("cleanup.policy", "delete", "retention.bytes", "2500000"));
        topics.put("by-time", Map.of("cleanup.policy", "delete", "retention.ms", "-1"));
        return topics;
    }

    public static void main(String[] args) throws Exception {
        switch (args[0]) {
            case "write" -> write(args[1], Arrays.copyOfRange(args, 2, args.length));
            case "age" -> age(args[1]);
            default -> read(args[1]);
        }
    }

    static void age(String broker) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", broker))) {
            AlterConfigOp hour = new AlterConfigOp(new ConfigEntry("retention.ms", "" + HOUR), AlterConfigOp.OpType.SET);
            for (String topic : List.of("both", "by-time"))
                admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.TOPIC, topic), List.of(hour))).all().get();
        }
    }

    static void write(String broker, String[] own) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", broker))) {
            List<NewTopic> all = new ArrayList<>();
            topics().forEach((name, configs) -> {
                Map<String, String> with = new HashMap<>(configs);
                with.putAll(Map.of("segment.bytes", "1048576", "min.cleanable.dirty.ratio", "0.01"));
                with.putAll(Map.of("message.timestamp.before.max.ms", "" + Long.MAX_VALUE));
                for (String config : own) with.put(config.split("=")[0], config.split("=")[1]);
                all.add(new NewTopic(name, PARTITIONS, (short) 1).configs(with));
            });
            admin.createTopics(all).all().get();
        }
        List<KafkaProducer<byte[], byte[]>> producers = new ArrayList<>();
        for (String codec : List.of("none", "gzip", "snappy", "lz4", "zstd")) producers.add(producer(broker, codec, null));
        KafkaProducer<byte[], byte[]> transactions = producer(broker, "none", "log-cleanup");
        transactions.initTransactions();
        Random random = new Random(17);
        long now = System.currentTimeMillis() / HOUR * HOUR;
        for (int round = 0; round < ROUNDS; round++) {
            // The first half of the records is always more than an hour old.
            long time = round < ROUNDS / 2 ? now - 30 * HOUR : now + HOUR / 2;
            for (String topic : topics().keySet()) for (int partition = 0; partition < PARTITIONS; partition++) {
                boolean growsOld = topics().get(topic).containsValue("-1") && round < ROUNDS / 2;
                boolean inTransaction = round % 5 == 4 && !growsOld;
                KafkaProducer<byte[], byte[]> producer = inTransaction ? transactions : producers.get(round / 5 % 5);
                if (inTransaction) producer.beginTransaction();
                int count = 1 + random.nextInt(40);
                for (int i = 0; i < count; i++) {
                    byte[] key = ("key-" + random.nextInt(700)).getBytes();
                    byte[] value = random.nextInt(10) == 0 ? null : new byte[300 + random.nextInt(500)];
                    if (value != null) random.nextBytes(value);
                    boolean needsNone = !topics().get(topic).get("cleanup.policy").contains("compact") && i % 7 == 0;
                    ProducerRecord<byte[], byte[]> record = new ProducerRecord<>(topic, partition, time + i, needsNone ? null : key, value);
                    if (i % 3 == 0) record.headers().add(new RecordHeader("h" + i, new byte[] {(byte) round}));
                    producer.send(record);
                }
                producer.flush();
                if (inTransaction && round % 10 == 4) producer.commitTransaction(); else if (inTransaction) producer.abortTransaction();
            }
        }
        producers.forEach(Producer::close);
        transactions.close();
    }

    static KafkaProducer<byte[], byte[]> producer(String broker, String codec, String id) {
        Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", broker, "compression.type", codec,
            "linger.ms", "60000", "batch.size", "200000", "delivery.timeout.ms", "300000"));
        if (id != null) config.put("transactional.id", id);
        return new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
    }

    static void read(String broker) {
        for (String isolation : List.of("read_uncommitted", "read_committed")) {
            Map<String, Object> config = Map.of("bootstrap.servers", broker, "isolation.level", isolation, "auto.offset.reset", "earliest");
            try (KafkaConsumer<byte[], byte[]> consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
                for (String topic : topics().keySet()) for (int partition = 0; partition < PARTITIONS; partition++) {
                    TopicPartition here = new TopicPartition(topic, partition);
                    consumer.assign(List.of(here));
                    consumer.seekToBeginning(List.of(here));
                    long end = consumer.endOffsets(List.of(here)).get(here);
                    System.out.println(isolation + " " + here + " from " + consumer.beginningOffsets(List.of(here)).get(here) + " to " + end);
                    while (consumer.position(here) < end) for (ConsumerRecord<byte[], byte[]> record : consumer.poll(Duration.ofSeconds(1)))
                        System.out.println(isolation + " " + here + " " + record.offset() + " " + record.timestamp() % HOUR + " "
                            + (record.key() == null ? "-" : new String(record.key())) + " " + Arrays.hashCode(record.value()) + " "
                            + record.headers().toArray().length);
                }
            }
        }
    }
}
