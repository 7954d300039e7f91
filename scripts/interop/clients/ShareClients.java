import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.TreeSet;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.regex.Pattern;
import java.util.stream.LongStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.ListShareGroupOffsetsSpec;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.InvalidConfigurationException;
import org.apache.kafka.common.errors.InvalidRecordStateException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Checks record limits, lock renewal, lag, group configs and dead letters with Apache Kafka's Java share consumer. The
 * checks mostly wait for heartbeats and locks, so they run concurrently, each with its own topic and group.
 *
 * <p>Arguments: the broker address and a unique run id. Prints {@code pass NAME} or {@code FAIL NAME: REASON} for each
 * check, then {@code end}.
 */
public final class ShareClients {
    private static final long TIMEOUT_MS = 60_000;
    /** The shortest lock that a broker with default settings allows. */
    private static final int LOCK_MS = 15_000;

    private static String bootstrap;
    private static String run;
    private static Admin admin;

    private interface Check {
        void run() throws Exception;
    }

    private ShareClients() {}

    public static void main(String[] args) throws Exception {
        bootstrap = args[0];
        run = args[1];
        admin = Admin.create(Map.of("bootstrap.servers", bootstrap));
        Map<String, Check> checks = new LinkedHashMap<>();
        checks.put("a record limit divides a batch", ShareClients::recordLimit);
        checks.put("a renewed lock does not expire", ShareClients::renewal);
        checks.put("lag", ShareClients::lag);
        checks.put("delivery and lock limits of a group", ShareClients::groupLimits);
        checks.put("renewal can be disabled", ShareClients::disabledRenewal);
        checks.put("bounds of the group configs", ShareClients::bounds);
        checks.put("dead letters with copies", () -> deadLetters(true));
        checks.put("dead letters without copies", () -> deadLetters(false));
        Pattern only = Pattern.compile(System.getenv().getOrDefault("INTEROP_ONLY", ""));
        checks.keySet().removeIf(name -> !only.matcher("share groups: java: " + name).find());

        ExecutorService threads = Executors.newCachedThreadPool();
        List<Future<String>> results = new ArrayList<>();
        checks.forEach((name, check) -> results.add(threads.submit(() -> {
            try {
                check.run();
                return "pass " + name;
            } catch (Exception | AssertionError e) {
                return "FAIL " + name + ": " + String.valueOf(e).replace('\n', ' ');
            }
        })));
        for (Future<String> result : results) {
            System.out.println(result.get());
        }
        System.out.println("end");
        System.exit(0);
    }

    private static void recordLimit() throws Exception {
        String name = prepare("limit", 50, Map.of());
        try (Member first = new Member(name, 5); Member second = new Member(name, 5)) {
            List<ConsumerRecord<String, String>> held = first.take();
            same(offsets(held), range(0, 5));
            List<Long> ofSecond = offsets(second.take());
            same(first.finish(held, AcknowledgeType.ACCEPT), Optional.empty());
            List<Long> ofFirst = offsets(first.take());
            // A client fetches ahead if a poll times out just as a response arrives, so either member can get offset 5.
            boolean hasFetchedAhead = ofFirst.get(0) < ofSecond.get(0);
            same(hasFetchedAhead ? ofFirst : ofSecond, range(5, 10));
            List<Long> later = hasFetchedAhead ? ofSecond : ofFirst;
            long start = Math.max(10, later.get(0));
            same(later, range(start, start + 5));
        }
    }

    private static void renewal() throws Exception {
        String name = prepare("renew", 1, Map.of("share.record.lock.duration.ms", String.valueOf(LOCK_MS)));
        try (Member member = new Member(name, 1)) {
            List<ConsumerRecord<String, String>> held = member.take();
            // The client returns a renewed record from the next poll again.
            for (int renewals = 0; renewals < 4; renewals++) {
                Thread.sleep(LOCK_MS / 4 + 250);
                same(member.finish(held, AcknowledgeType.RENEW), Optional.empty());
                held = member.take();
                same(held.get(0).deliveryCount(), Optional.of((short) 1));
            }
            same(member.consumer.acquisitionLockTimeoutMs(), Optional.of(LOCK_MS));
            same(member.finish(held, AcknowledgeType.ACCEPT), Optional.empty());
        }
    }

    private static void lag() throws Exception {
        String name = prepare("lag", 15, Map.of());
        try (Member member = new Member(name, 15)) {
            List<ConsumerRecord<String, String>> records = member.take();
            same(records.size(), 15);
            records.subList(1, 9).forEach(record -> member.consumer.acknowledge(record, AcknowledgeType.ACCEPT));
            same(member.finish(List.of(), AcknowledgeType.ACCEPT), Optional.empty());
            var offsets = admin.listShareGroupOffsets(Map.of(name, new ListShareGroupOffsetsSpec()));
            var position = offsets.partitionsToOffsetInfo(name).get().get(new TopicPartition(name, 0));
            same(List.of(position.startOffset(), position.lag()), List.of(0L, Optional.of(7L)));
        }
    }

    private static void groupLimits() throws Exception {
        String name = prepare("limits", 150,
                Map.of("share.delivery.count.limit", "2", "share.partition.max.record.locks", "100"));
        try (Member member = new Member(name, 500)) {
            List<ConsumerRecord<String, String>> records = member.take();
            same(offsets(records), range(0, 100));
            // Later records can overtake the released ones, so only the total is certain.
            int deliveries = records.size();
            while (deliveries < 2 * 150) {
                same(member.finish(records, AcknowledgeType.RELEASE), Optional.empty());
                records = member.take();
                deliveries += records.size();
            }
            same(member.finish(records, AcknowledgeType.RELEASE), Optional.empty());
            same(deliveries + member.consumer.poll(Duration.ofSeconds(1)).count(), 2 * 150);
        }
    }

    private static void disabledRenewal() throws Exception {
        String name = prepare("fixed", 1, Map.of("share.renew.acknowledge.enable", "false"));
        try (Member member = new Member(name, 1)) {
            Optional<KafkaException> error = member.finish(member.take(), AcknowledgeType.RENEW);
            same(error.map(Object::getClass), Optional.of(InvalidRecordStateException.class));
        }
    }

    private static void bounds() throws Exception {
        Map<String, List<Integer>> ranges = Map.of(
                "share.delivery.count.limit", List.of(2, 10), "share.partition.max.record.locks", List.of(100, 4000));
        for (var range : ranges.entrySet()) {
            int min = range.getValue().get(0);
            int max = range.getValue().get(1);
            for (int value : List.of(min - 1, min, max, max + 1)) {
                boolean isAccepted = true;
                try {
                    configure("share-bounds-" + run, Map.of(range.getKey(), String.valueOf(value)));
                } catch (ExecutionException e) {
                    same(e.getCause().getClass(), InvalidConfigurationException.class);
                    isAccepted = false;
                }
                same(List.of(range.getKey(), value, isAccepted),
                        List.of(range.getKey(), value, min <= value && value <= max));
            }
        }
    }

    private static void deadLetters(boolean copies) throws Exception {
        String queue = "dlq." + copies + "-" + run;
        var topic = new NewTopic(queue, 1, (short) 1).configs(Map.of("errors.deadletterqueue.group.enable", "true"));
        admin.createTopics(List.of(topic)).all().get();
        String name = prepare("dead-" + copies, 3, Map.of("share.delivery.count.limit", "2",
                "errors.deadletterqueue.topic.name", queue, "errors.deadletterqueue.copy.record.enable", "" + copies));
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "auto.offset.reset", "earliest");
        try (Member member = new Member(name, 3);
                var reader = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            List<ConsumerRecord<String, String>> records = member.take();
            member.consumer.acknowledge(records.get(0), AcknowledgeType.ACCEPT);
            member.consumer.acknowledge(records.get(1), AcknowledgeType.REJECT);
            same(member.finish(records.subList(2, 3), AcknowledgeType.RELEASE), Optional.empty());
            same(member.finish(member.take(), AcknowledgeType.RELEASE), Optional.empty());
            reader.assign(List.of(new TopicPartition(queue, 0)));
            TreeSet<String> letters = new TreeSet<>();
            for (long end = System.currentTimeMillis() + TIMEOUT_MS; letters.size() < 2 && System.currentTimeMillis() < end; ) {
                for (var letter : reader.poll(Duration.ofMillis(200))) {
                    StringBuilder text = new StringBuilder();
                    letter.headers().forEach(it -> text.append(it.key() + "=" + new String(it.value()) + " "));
                    letters.add(text + "key=" + letter.key() + " value=" + letter.value());
                }
            }
            // In this check, a record's offset equals its delivery count and its value.
            String format = "@topic=%1$s @partition=0 @offset=%2$d @group=%1$s @delivery.count=%2$d @message=%3$s"
                    .replace("@", "__dlq.errors.") + " key=null value=%4$s";
            same(List.copyOf(letters), List.of(
                    format.formatted(name, 1, "Offset rejected by client.", copies ? 1 : null),
                    format.formatted(name, 2, "Offset delivery count exceeded the threshold.", copies ? 2 : null)));
        }
    }

    /** Creates a topic with one batch of records and configures a group of the same name. Returns the name. */
    private static String prepare(String label, int records, Map<String, String> groupConfigs) throws Exception {
        String name = "share-" + label + "-" + run;
        Map<String, String> configs = new HashMap<>(groupConfigs);
        configs.put("share.auto.offset.reset", "earliest");
        configure(name, configs);
        admin.createTopics(List.of(new NewTopic(name, 1, (short) 1))).all().get();
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "linger.ms", 10_000);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int i = 0; i < records; i++) {
                producer.send(new ProducerRecord<>(name, String.valueOf(i)));
            }
            producer.flush();
        }
        return name;
    }

    private static void configure(String group, Map<String, String> configs) throws Exception {
        List<AlterConfigOp> changes = new ArrayList<>();
        configs.forEach((key, value) ->
                changes.add(new AlterConfigOp(new ConfigEntry(key, value), AlterConfigOp.OpType.SET)));
        ConfigResource resource = new ConfigResource(ConfigResource.Type.GROUP, group);
        admin.incrementalAlterConfigs(Map.of(resource, changes)).all().get();
    }

    /** A share consumer with explicit acknowledgements and a record limit. */
    private static final class Member implements AutoCloseable {
        final KafkaShareConsumer<String, String> consumer;

        Member(String name, int maxRecords) {
            Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "group.id", name,
                    "share.acknowledgement.mode", "explicit", "share.acquire.mode", "record_limit",
                    "max.poll.records", maxRecords);
            consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
            consumer.subscribe(List.of(name));
        }

        /** Returns the records of the next poll that has any. */
        List<ConsumerRecord<String, String>> take() {
            List<ConsumerRecord<String, String>> records = new ArrayList<>();
            for (long end = System.currentTimeMillis() + TIMEOUT_MS; records.isEmpty(); ) {
                if (System.currentTimeMillis() > end) {
                    throw new AssertionError("no records arrived");
                }
                consumer.poll(Duration.ofMillis(200)).forEach(records::add);
            }
            return records;
        }

        /** Acknowledges the records, commits all acknowledgements and returns the broker's error, if any. */
        Optional<KafkaException> finish(List<ConsumerRecord<String, String>> records, AcknowledgeType type) {
            records.forEach(record -> consumer.acknowledge(record, type));
            return consumer.commitSync().values().iterator().next();
        }

        @Override
        public void close() {
            consumer.close();
        }
    }

    private static List<Long> offsets(List<ConsumerRecord<String, String>> records) {
        return records.stream().map(ConsumerRecord::offset).toList();
    }

    private static List<Long> range(long from, long to) {
        return LongStream.range(from, to).boxed().toList();
    }

    private static void same(Object actual, Object expected) {
        if (!Objects.equals(actual, expected)) {
            throw new AssertionError("got " + actual + ", expected " + expected);
        }
    }
}
