import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Java clients with default settings, driven by run.py: a producer, committing groups and transactional producers.
 *
 * <p>Arguments: bootstrap address, topic, partitions, number of groups (and of transactional ids), offsets to commit
 * first. Prints "ready" after setup. Each input line is the time of a fault, in monotonic nanoseconds. The program then
 * prints "KIND NUMBER SECONDS" for the first successful operation begun after the fault on each partition, group and
 * id. It prints "error MESSAGE" for every error that reaches the application.
 */
public class Clients {
    record Watch(long since, Set<String> reported) {}

    interface Step {
        void take(long number) throws Exception;
    }

    static final long PAUSE_MS = 100;
    static volatile Watch watch = new Watch(Long.MAX_VALUE, Set.of());

    public static void main(String[] arguments) throws Exception {
        String bootstrap = arguments[0], topic = arguments[1];
        int partitions = Integer.parseInt(arguments[2]), groups = Integer.parseInt(arguments[3]);
        for (int number = 0; number < groups; number++) {
            Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "group.id", "group-" + number);
            var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
            commitMany(consumer, topic, partitions, Long.parseLong(arguments[4]) / groups);
            var first = new TopicPartition(topic, 0);
            repeat("group " + number, offset -> consumer.commitSync(Map.of(first, new OffsetAndMetadata(offset))));
        }
        for (int number = 0; number < groups; number++) {
            var writer = producer(Map.of("bootstrap.servers", bootstrap, "transactional.id", "writer-" + number));
            var record = new ProducerRecord<byte[], byte[]>(topic, number, null, new byte[100]);
            writer.initTransactions();
            repeat("transaction " + number, ignored -> {
                writer.beginTransaction();
                writer.send(record);
                writer.commitTransaction();
            });
        }
        var producer = producer(Map.of("bootstrap.servers", bootstrap));
        repeat(null, ignored -> {
            long begun = System.nanoTime();
            for (int partition = 0; partition < partitions; partition++) {
                String name = "produce " + partition;
                producer.send(new ProducerRecord<>(topic, partition, null, new byte[100]), (metadata, error) -> done(name, begun, error));
            }
        });
        System.out.println("ready");
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            watch = new Watch(Long.parseLong(line), ConcurrentHashMap.newKeySet());
        }
        Runtime.getRuntime().halt(0);
    }

    static KafkaProducer<byte[], byte[]> producer(Map<String, Object> settings) {
        return new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
    }

    /** Fills the group's partition of the offsets topic with commits. */
    static void commitMany(KafkaConsumer<?, ?> consumer, String topic, int partitions, long count) {
        for (long offset = 0; offset * partitions < count; offset++) {
            Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
            for (int partition = 0; partition < partitions; partition++) {
                offsets.put(new TopicPartition(topic, partition), new OffsetAndMetadata(offset));
            }
            consumer.commitSync(offsets);
        }
    }

    /** Repeats the step on its own thread. Named steps are timed. */
    static void repeat(String name, Step step) {
        new Thread(() -> {
            for (long number = 0; ; number++) {
                long begun = System.nanoTime();
                try {
                    step.take(number);
                    if (name != null) done(name, begun, null);
                    Thread.sleep(PAUSE_MS);
                } catch (Exception error) {
                    done(name, begun, error);
                    return;
                }
            }
        }).start();
    }

    static void done(String name, long begun, Exception error) {
        Watch now = watch;
        if (error != null) {
            System.out.println("error " + name + ": " + error.toString().replace('\n', ' '));
        } else if (begun >= now.since() && now.reported().add(name)) {
            System.out.println(name + " " + (System.nanoTime() - now.since()) / 1e9);
        }
    }
}
