import java.io.FileReader;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.TreeMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.LongDeserializer;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StoreQueryParameters;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.Produced;
import org.apache.kafka.streams.processor.StateRestoreListener;
import org.apache.kafka.streams.state.QueryableStoreTypes;

/**
 * A Kafka Streams word count with exactly_once_v2 for the chaos scripts: generator, application, checker.
 *
 * <p>Caching is off, so each input word produces one output record with its running count. A word's committed output
 * must be 1, 2, 3 and so on, up to its number of occurrences.
 */
public final class WordCount {
    private static final String APPLICATION = "word-count";
    static final String LINES = "lines";
    static final String COUNTS = "counts";
    private static final String STORE = "KSTREAM-AGGREGATE-STATE-STORE-0000000003";
    private static final String CHANGELOG = APPLICATION + "-" + STORE + "-changelog";
    private static final int PARTITIONS = 4;
    private static final int WORDS = 997;
    /** True if the broker assigns the tasks (KIP-1071). */
    private static final boolean HAS_STREAMS_GROUP = "streams".equals(System.getenv("PROTOCOL"));
    /** The offsets of the input without a line. The promotion of a mirror appends one marker to each partition. */
    private static final int INPUT_MARKERS = Integer.getInteger("input.markers", 0);
    /** A properties file that overrides the application's settings, or null. */
    private static final String OVERRIDES = System.getProperty("application.config");

    private WordCount() {}

    public static void main(String[] args) throws Exception {
        String bootstrap = args[1];
        switch (args[0]) {
            case "create" -> create(bootstrap);
            case "generate" -> generate(
                    bootstrap, Integer.parseInt(args[2]), Integer.parseInt(args[3]), Integer.parseInt(args[4]));
            case "run" -> run(bootstrap, args[2]);
            case "restore" -> restore(bootstrap, Integer.parseInt(args[2]), Long.parseLong(args[3]), args[4]);
            case "check" -> check(bootstrap, Integer.parseInt(args[2]), Long.parseLong(args[3]));
            default -> throw new IllegalArgumentException(args[0]);
        }
    }

    /** Returns an input line: one word, or two in every fourth line. */
    static String line(int number) {
        String first = word(number * 2654435761L);
        return number % 4 == 0 ? first + " " + word(number * 40503L + 7) : first;
    }

    private static String word(long seed) {
        return "w" + Math.floorMod(seed ^ (seed >>> 15), (long) WORDS);
    }

    private static void create(String bootstrap) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
            NewTopic lines = new NewTopic(LINES, PARTITIONS, (short) 1);
            admin.createTopics(List.of(lines, new NewTopic(COUNTS, PARTITIONS, (short) 1))).all().get();
        }
    }

    /** Produces a range of input lines evenly over the given time, retrying across broker restarts. */
    private static void generate(String bootstrap, int first, int end, int seconds) throws Exception {
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", bootstrap,
                "delivery.timeout.ms", Integer.MAX_VALUE,
                "max.block.ms", Long.MAX_VALUE,
                "linger.ms", 5);
        List<Exception> failures = new ArrayList<>();
        long began = System.nanoTime();
        var strings = new StringSerializer();
        try (KafkaProducer<String, String> producer = new KafkaProducer<>(settings, strings, strings)) {
            for (int i = first; i < end; i++) {
                long due = began + TimeUnit.SECONDS.toNanos(seconds) / (end - first) * (i - first);
                long early = TimeUnit.NANOSECONDS.toMillis(due - System.nanoTime());
                if (early > 5) {
                    Thread.sleep(early);
                }
                producer.send(new ProducerRecord<>(LINES, i % PARTITIONS, null, line(i)), (metadata, e) -> {
                    if (e != null) {
                        failures.add(e);
                    }
                });
            }
        }
        if (!failures.isEmpty()) {
            throw new IllegalStateException(failures.size() + " lines were not written", failures.get(0));
        }
    }

    private static KafkaStreams application(String bootstrap, String stateDir) throws IOException {
        Properties settings = new Properties();
        settings.put("application.id", APPLICATION);
        settings.put("bootstrap.servers", bootstrap);
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("state.dir", stateDir);
        settings.put("statestore.cache.max.bytes", 0);
        settings.put("num.stream.threads", 2);
        settings.put("commit.interval.ms", 100);
        // Make the changelog eligible for compaction quickly.
        settings.put("topic.segment.ms", 1000);
        settings.put("topic.min.cleanable.dirty.ratio", "0.01");
        if (HAS_STREAMS_GROUP) {
            settings.put("group.protocol", "streams");
        } else {
            // Static membership lets a restarted instance rejoin without waiting for the session timeout.
            settings.put("group.instance.id", "one");
            settings.put("session.timeout.ms", 10_000);
        }
        if (OVERRIDES != null) {
            try (var file = new FileReader(OVERRIDES)) {
                settings.load(file);
            }
        }
        StreamsBuilder builder = new StreamsBuilder();
        var strings = Serdes.String();
        KStream<String, String> lines = builder.stream(LINES);
        lines.flatMapValues(line -> Arrays.asList(line.split(" ")))
                .groupBy((key, word) -> word, Grouped.with(strings, strings))
                .count()
                .toStream()
                .to(COUNTS, Produced.with(strings, Serdes.Long()));
        settings.put("default.key.serde", strings.getClass());
        settings.put("default.value.serde", strings.getClass());
        return new KafkaStreams(builder.build(), settings);
    }

    /** Prints each state, each restore from the changelog, and every second the numbers of tasks. */
    private static void run(String bootstrap, String stateDir) throws IOException, InterruptedException {
        KafkaStreams streams = application(bootstrap, stateDir);
        streams.setStateListener((now, before) -> {
            System.out.println(now);
            if (now == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(3);
            }
        });
        streams.setGlobalStateRestoreListener(new StateRestoreListener() {
            @Override
            public void onRestoreStart(TopicPartition partition, String store, long start, long end) {}

            @Override
            public void onBatchRestored(TopicPartition partition, String store, long end, long records) {}

            @Override
            public void onRestoreEnd(TopicPartition partition, String store, long records) {
                System.out.println("RESTORED " + records);
            }
        });
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
        while (HAS_STREAMS_GROUP) {
            int standby = streams.metadataForLocalThreads().stream().mapToInt(it -> it.standbyTasks().size()).sum();
            System.out.println("TASKS active " + activeTasks(streams) + " standby " + standby);
            Thread.sleep(1000);
        }
    }

    private static int activeTasks(KafkaStreams streams) {
        return streams.metadataForLocalThreads().stream().mapToInt(it -> it.activeTasks().size()).sum();
    }

    /** Waits until the application has consumed all input, then verifies its output. */
    private static void check(String bootstrap, int records, long timeoutSeconds) throws Exception {
        long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(timeoutSeconds);
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
            for (long lag = Long.MAX_VALUE; lag > 0; Thread.sleep(500)) {
                lag = lag(admin);
                if (System.nanoTime() > deadline) {
                    fail("the application is " + lag + " records behind");
                }
            }
            long input = ends(admin, LINES).values().stream().mapToLong(Long::longValue).sum();
            if (input != records + INPUT_MARKERS) {
                fail(input + " input offsets found, expected " + (records + INPUT_MARKERS));
            }
        }
        compare(counted(bootstrap), wanted(records));
    }

    private static Map<String, Long> wanted(int records) {
        Map<String, Long> wanted = new TreeMap<>();
        for (int i = 0; i < records; i++) {
            for (String word : line(i).split(" ")) {
                wanted.merge(word, 1L, Long::sum);
            }
        }
        return wanted;
    }

    /** Waits until the changelog is compacted, then restores an application with no local state from it. */
    private static void restore(String bootstrap, int records, long timeoutSeconds, String stateDir) throws Exception {
        long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(timeoutSeconds);
        Map<String, Long> wanted = wanted(records);
        long written = wanted.values().stream().mapToLong(Long::longValue).sum();
        int left;
        while ((left = records(bootstrap, CHANGELOG)) > written / 4) {
            if (System.nanoTime() > deadline) {
                fail("the changelog has " + left + " records, of " + written + ", and is not compacted");
            }
            Thread.sleep(1000);
        }
        try (KafkaStreams streams = application(bootstrap, stateDir)) {
            streams.start();
            while (streams.state() != KafkaStreams.State.RUNNING || activeTasks(streams) < 2 * PARTITIONS) {
                Thread.sleep(100);
                if (System.nanoTime() > deadline) {
                    fail("the application did not restore its state: " + streams.state());
                }
            }
            Map<String, Long> restored = new TreeMap<>();
            var type = QueryableStoreTypes.<String, Long>keyValueStore();
            try (var all = streams.store(StoreQueryParameters.fromNameAndType(STORE, type)).all()) {
                all.forEachRemaining(entry -> restored.put(entry.key, entry.value));
            }
            if (!restored.equals(wanted)) {
                fail("restored counts differ from the expected counts: " + restored.size() + " words");
            }
            System.out.println("restored: " + restored.size() + " words from " + left + " records, of " + written);
        }
    }

    /** Counts the readable records. */
    private static int records(String bootstrap, String topic) {
        AtomicInteger count = new AtomicInteger();
        read(bootstrap, topic, record -> count.incrementAndGet());
        return count.get();
    }

    /** Reads all committed records. */
    private static void read(String bootstrap, String topic, Consumer<ConsumerRecord<String, Long>> each) {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "isolation.level", "read_committed");
        try (KafkaConsumer<String, Long> consumer =
                new KafkaConsumer<>(settings, new StringDeserializer(), new LongDeserializer())) {
            List<TopicPartition> partitions = partitions(topic);
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            Map<TopicPartition, Long> ends = consumer.endOffsets(partitions);
            while (partitions.stream().anyMatch(partition -> consumer.position(partition) < ends.get(partition))) {
                consumer.poll(Duration.ofMillis(200)).forEach(each);
            }
        }
    }

    private static List<TopicPartition> partitions(String topic) {
        List<TopicPartition> partitions = new ArrayList<>();
        for (int partition = 0; partition < PARTITIONS; partition++) {
            partitions.add(new TopicPartition(topic, partition));
        }
        return partitions;
    }

    /** Returns the application's lag on the input and repartition topics. */
    private static long lag(Admin admin) throws Exception {
        var committed = admin.listConsumerGroupOffsets(APPLICATION).partitionsToOffsetAndMetadata().get();
        long lag = 0;
        String grouped = APPLICATION + "-" + STORE + "-repartition";
        for (String topic : List.of(LINES, grouped)) {
            for (Map.Entry<TopicPartition, Long> end : ends(admin, topic).entrySet()) {
                var position = committed.get(end.getKey());
                // Ignore the transaction markers after the last word.
                long behind = end.getValue() - (position == null ? 0 : position.offset());
                lag += Math.max(0, topic.equals(LINES) ? behind : behind - 1);
            }
        }
        return lag;
    }

    private static Map<TopicPartition, Long> ends(Admin admin, String topic) throws Exception {
        Map<TopicPartition, OffsetSpec> asked = new HashMap<>();
        partitions(topic).forEach(partition -> asked.put(partition, OffsetSpec.latest()));
        Map<TopicPartition, Long> ends = new HashMap<>();
        admin.listOffsets(asked).all().get().forEach((partition, end) -> ends.put(partition, end.offset()));
        return ends;
    }

    /** The committed output, each word's counts in order. */
    private static Map<String, List<Long>> counted(String bootstrap) {
        Map<String, List<Long>> counted = new TreeMap<>();
        read(bootstrap, COUNTS, record ->
                counted.computeIfAbsent(record.key(), word -> new ArrayList<>()).add(record.value()));
        return counted;
    }

    private static void compare(Map<String, List<Long>> counted, Map<String, Long> wanted) {
        if (!counted.keySet().equals(wanted.keySet())) {
            fail(counted.size() + " words were counted, of " + wanted.size());
        }
        long sum = 0;
        for (Map.Entry<String, Long> entry : wanted.entrySet()) {
            List<Long> counts = counted.get(entry.getKey());
            for (int i = 0; i < counts.size(); i++) {
                if (counts.get(i) != i + 1) {
                    fail(entry.getKey() + " has count " + counts.get(i) + " at occurrence " + (i + 1) + " of the word");
                }
            }
            if (counts.size() != entry.getValue()) {
                fail(entry.getKey() + " is counted " + counts.size() + " times, but occurs " + entry.getValue() + " times");
            }
            sum += counts.size();
        }
        System.out.println("exact: " + sum + " words, " + wanted.size() + " distinct");
    }

    private static void fail(String why) {
        System.out.println("NOT EXACT: " + why);
        System.exit(1);
    }
}
