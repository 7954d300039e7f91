import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.LongDeserializer;

/** Feeds the Streams application WordCount. The output for a word must be 1, 2, 3 and so on, up to its occurrences. */
final class Counts {
    /** The number of empty polls after the last expected count, during which a surplus count would be noticed. */
    private static final int FINAL_POLLS = 10;

    final Source lines = new Source(WordCount.LINES, number -> expect(WordCount.line(number)));
    private final Map<String, Long> occurrences = new ConcurrentHashMap<>();
    private final Map<String, Long> counted = new HashMap<>();
    private final AtomicLongArray verified = Clients.counters("streams");

    String expect(String line) {
        for (String word : line.split(" ")) {
            occurrences.merge(word, 1L, Long::sum);
        }
        return line;
    }

    void verify(String word, long count) {
        long expected = counted.merge(word, 1L, Long::sum);
        long sent = occurrences.getOrDefault(word, 0L);
        Clients.require(count == expected, "%s has the count %d, expected %d", word, count, expected);
        Clients.require(count <= sent, "%s has the count %d, but occurs %d times", word, count, sent);
    }

    boolean isExact() {
        return counted.equals(occurrences);
    }

    void read() throws Exception {
        var settings = Clients.settings(Map.of(
                "isolation.level", "read_committed",
                "auto.offset.reset", "none",
                "value.deserializer", LongDeserializer.class));
        try (var consumer = new KafkaConsumer<String, Long>(settings)) {
            var partitions = IntStream.range(0, Clients.PARTITIONS).mapToObj(it -> new TopicPartition(WordCount.COUNTS, it));
            consumer.assign(partitions.toList());
            consumer.assignment().forEach(it -> consumer.seek(it, 0));
            for (int polls = 0; polls < FINAL_POLLS; polls += lines.isComplete() && isExact() ? 1 : 0) {
                for (var record : consumer.poll(Clients.POLL)) {
                    verify(record.key(), record.value());
                    verified.incrementAndGet(record.partition());
                }
            }
        }
    }
}
