import java.io.File;
import java.time.Duration;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.stream.IntStream;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.api.common.state.ValueState;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.core.execution.SavepointFormatType;
import org.apache.flink.runtime.state.FunctionInitializationContext;
import org.apache.flink.runtime.state.FunctionSnapshotContext;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * A Flink job with an exactly-once Kafka sink for test_flink.py and the mirror: input generator, job and checker.
 *
 * <p>The input is the numbers from 0, and the key of a number is its remainder modulo {@code KEYS}. For each number, the
 * job writes the number and the running count of its key. All numbers of a key are in one input partition, in order, so
 * the count for the number n must be {@code n / KEYS + 1}.
 */
public final class RunningCount {
    private static final String INPUT = "numbers";
    private static final String OUTPUT = "counts";
    private static final int PARTITIONS = 4;
    private static final int SUBTASKS = 4;
    private static final int KEYS = 25 * PARTITIONS;
    private static final int RECORDS_PER_SECOND = 2000;

    private RunningCount() {}

    public static void main(String[] args) throws Exception {
        String bootstrap = args[1];
        switch (args[0]) {
            case "create" -> create(bootstrap);
            case "generate" -> System.out.println(generate(bootstrap, new File(args[2])));
            case "run" -> job(bootstrap, args[2], args[3], Map.of()).execute("running-count");
            case "run-to-savepoint" -> runToSavepoint(bootstrap, args[2], args[3], new File(args[4]));
            case "resume" -> resume(bootstrap, args[2], args[3], args[4]);
            case "check" -> check(bootstrap, Integer.parseInt(args[2]), Long.parseLong(args[3]));
            default -> throw new IllegalArgumentException("unknown command " + args[0]);
        }
    }

    private static void create(String bootstrap) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
            short replicas = 1;
            var topics = List.of(new NewTopic(INPUT, PARTITIONS, replicas), new NewTopic(OUTPUT, PARTITIONS, replicas));
            admin.createTopics(topics).all().get();
        }
    }

    /** Writes numbers until the file {@code stop} exists, and returns how many were acknowledged. */
    private static int generate(String bootstrap, File stop) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap);
        List<Future<?>> sent = new ArrayList<>();
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (; !stop.exists(); Thread.sleep(50)) {
                for (int i = 0; i < RECORDS_PER_SECOND / 20; i++) {
                    int number = sent.size();
                    sent.add(producer.send(new ProducerRecord<>(INPUT, number % PARTITIONS, null, "" + number)));
                }
            }
        }
        for (Future<?> result : sent) {
            result.get();
        }
        return sent.size();
    }

    /** Runs the job until the file {@code stop} exists. Then stops it with a savepoint, and prints that one's path. */
    private static void runToSavepoint(String bootstrap, String checkpointDir, String failureTrigger, File stop)
            throws Exception {
        var client = job(bootstrap, checkpointDir, failureTrigger, Map.of()).executeAsync("running-count");
        while (!stop.exists()) {
            Thread.sleep(50);
        }
        String directory = new File(checkpointDir).toURI().toString();
        String path = client.stopWithSavepoint(false, directory, SavepointFormatType.CANONICAL).get();
        System.out.println("SAVEPOINT " + path);
        System.exit(0);
    }

    /**
     * Runs the job from a savepoint that was taken with another cluster. The sink must start without its state. It
     * would otherwise repeat the commits of transactional ids that only the other cluster knows, and fail.
     */
    private static void resume(String bootstrap, String checkpointDir, String failureTrigger, String savepoint)
            throws Exception {
        var settings = Map.of(
                "execution.state-recovery.path", savepoint,
                "execution.state-recovery.ignore-unclaimed-state", "true");
        job(bootstrap, checkpointDir, failureTrigger, settings).execute("running-count");
    }

    /** Returns the job in an embedded cluster. {@code overrides} has further settings of Flink. */
    private static StreamExecutionEnvironment job(
            String bootstrap, String checkpointDir, String failureTrigger, Map<String, String> overrides) {
        Configuration settings = Configuration.fromMap(Map.of(
                "execution.checkpointing.interval", "500 ms",
                "execution.checkpointing.dir", new File(checkpointDir).toURI().toString(),
                "restart-strategy.type", "fixed-delay",
                "restart-strategy.fixed-delay.attempts", "1000",
                "restart-strategy.fixed-delay.delay", "500 ms"));
        overrides.forEach(settings::setString);
        KafkaSource<String> source = KafkaSource.<String>builder()
                .setBootstrapServers(bootstrap)
                .setTopics(INPUT)
                .setGroupId("running-count")
                .setStartingOffsets(OffsetsInitializer.earliest())
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        // The default naming strategy uses a new transactional id for each subtask and checkpoint.
        KafkaSink<String> sink = KafkaSink.<String>builder()
                .setBootstrapServers(bootstrap)
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix("sink")
                // Flink's default of one hour exceeds the default transaction.max.timeout.ms, in Kafka too.
                .setProperty("transaction.timeout.ms", "900000")
                .setRecordSerializer(KafkaRecordSerializationSchema.builder()
                        .setTopic(OUTPUT)
                        .setValueSerializationSchema(new SimpleStringSchema())
                        .build())
                .build();
        var environment = StreamExecutionEnvironment.createLocalEnvironment(SUBTASKS, settings);
        // A savepoint has the state of each uid, so the sink's state applies to only one cluster.
        environment.fromSource(source, WatermarkStrategy.noWatermarks(), INPUT)
                .uid("source")
                .keyBy(number -> Integer.parseInt(number) % KEYS, Types.INT)
                .map(new Count(new File(failureTrigger)))
                .uid("count")
                .sinkTo(sink)
                .uid("sink-" + bootstrap);
        return environment;
    }

    /**
     * Counts the numbers of each key. The first subtask prints a line for each completed checkpoint that has new output,
     * and for each restore. When the file {@code failureTrigger} appears, one subtask deletes the file and fails.
     */
    private static final class Count extends RichMapFunction<String, String>
            implements CheckpointedFunction, CheckpointListener {
        private static final long serialVersionUID = 1;
        private final File failureTrigger;
        private transient ValueState<Integer> count;
        private transient boolean hasOutput;

        Count(File failureTrigger) {
            this.failureTrigger = failureTrigger;
        }

        @Override
        public void open(OpenContext context) {
            count = getRuntimeContext().getState(new ValueStateDescriptor<>("count", Types.INT));
        }

        @Override
        public String map(String number) throws Exception {
            if (failureTrigger.delete()) {
                throw new IllegalStateException("injected failure");
            }
            count.update(count.value() == null ? 1 : count.value() + 1);
            hasOutput = true;
            return number + " " + count.value();
        }

        @Override
        public void initializeState(FunctionInitializationContext context) {
            context.getRestoredCheckpointId().ifPresent(id -> report("RESTORED " + id));
        }

        @Override
        public void snapshotState(FunctionSnapshotContext context) {}

        @Override
        public void notifyCheckpointComplete(long id) {
            if (hasOutput) {
                report("CHECKPOINT " + id);
            }
            hasOutput = false;
        }

        private void report(String event) {
            if (getRuntimeContext().getTaskInfo().getIndexOfThisSubtask() == 0) {
                System.out.println(event);
            }
        }
    }

    /** Reads the committed output until every number has appeared, and then up to the end of the log. */
    private static void check(String bootstrap, int records, long timeoutSeconds) {
        long deadline = System.nanoTime() + Duration.ofSeconds(timeoutSeconds).toNanos();
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "isolation.level", "read_committed");
        Map<String, Object> uncommitted = Map.of("bootstrap.servers", bootstrap);
        List<TopicPartition> partitions =
                IntStream.range(0, PARTITIONS).mapToObj(partition -> new TopicPartition(OUTPUT, partition)).toList();
        BitSet seen = new BitSet();
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
                var observer = new KafkaConsumer<>(uncommitted, new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            // The observer's end offsets are high watermarks, so a transaction that stays open fails the check.
            while (seen.cardinality() < records || !hasReached(consumer, observer.endOffsets(partitions))) {
                if (System.nanoTime() > deadline) {
                    fail("timed out with " + seen.cardinality() + " of " + records + " records committed");
                }
                for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofMillis(200))) {
                    int number = Integer.parseInt(record.value().split(" ")[0]);
                    if (number >= records || seen.get(number)) {
                        fail(number + " is a duplicate, or is not in the input");
                    }
                    String expected = number + " " + (number / KEYS + 1);
                    if (!record.value().equals(expected)) {
                        fail("found '" + record.value() + "', expected '" + expected + "'");
                    }
                    seen.set(number);
                }
            }
        }
        System.out.println("exact: " + records + " records, " + KEYS + " keys");
    }

    private static boolean hasReached(KafkaConsumer<?, ?> consumer, Map<TopicPartition, Long> offsets) {
        return offsets.entrySet().stream().allMatch(end -> consumer.position(end.getKey()) >= end.getValue());
    }

    private static void fail(String reason) {
        System.out.println("NOT EXACT: " + reason);
        System.exit(1);
    }
}
