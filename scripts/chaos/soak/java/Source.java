import java.util.Map;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.function.IntFunction;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;

/** The only producer of a topic. It writes numbered records to the partitions in turn, which fixes their offsets. */
final class Source {
    private static final int RECORDS_PER_SECOND = 100;
    private static final int BURST = 25 * Clients.PARTITIONS;

    final String topic;
    private final IntFunction<String> values;
    private int sent;
    private volatile boolean isComplete;

    Source(String topic, IntFunction<String> values) {
        this.topic = topic;
        this.values = values;
    }

    static String job(int number) {
        return (number + " ").repeat(20);
    }

    static void verifyJob(ConsumerRecord<String, String> record) {
        String expected = job((int) record.offset() * Clients.PARTITIONS + record.partition());
        Clients.require(expected.equals(record.value()), "wrong value in %s", record);
    }

    void write() throws Exception {
        double rate = RECORDS_PER_SECOND * Double.parseDouble(System.getenv("LOAD"));
        var settings = Clients.settings(Map.of("delivery.timeout.ms", Integer.MAX_VALUE, "max.block.ms", Long.MAX_VALUE));
        try (var producer = new KafkaProducer<String, String>(settings)) {
            while (!Clients.isStopping()) {
                for (int i = 0; i < BURST; i++) {
                    send(producer, sent++);
                }
                Thread.sleep((long) (1000 * BURST / rate));
            }
        }
        isComplete = true;
    }

    private void send(KafkaProducer<String, String> producer, int number) {
        var record = new ProducerRecord<String, String>(topic, number % Clients.PARTITIONS, null, values.apply(number));
        producer.send(record, (place, error) -> {
            if (error != null || place.offset() != number / Clients.PARTITIONS) {
                Clients.fail(new AssertionError("record " + number + " is at " + place + ", with the error " + error));
            }
        });
    }

    boolean isComplete() {
        return isComplete;
    }

    /** True if the producer has ended, and these are the end offsets. */
    boolean endsAt(AtomicLongArray offsets) {
        var partitions = IntStream.range(0, Clients.PARTITIONS);
        return isComplete && partitions.allMatch(it -> offsets.get(it) == sent / Clients.PARTITIONS);
    }
}
