import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** A group member with the Java client. The class Member in test_mirror.py describes its arguments and its output. */
public final class Member {
    private Member() {}

    public static void main(String[] args) {
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", args[0],
                "group.id", args[2],
                "group.protocol", args[3],
                "enable.auto.commit", false,
                "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            // Without explicit offsets, a commit just after a new join would succeed and store nothing.
            Map<TopicPartition, OffsetAndMetadata> uncommitted = new HashMap<>();
            consumer.subscribe(List.of(args[1]), new ConsumerRebalanceListener() {
                @Override
                public void onPartitionsAssigned(Collection<TopicPartition> partitions) {}

                @Override
                public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
                    uncommitted.clear();
                    System.out.println("revoked");
                }
            });
            while (true) {
                var records = consumer.poll(Duration.ofMillis(500));
                records.forEach(record -> System.out.println("record " + record.partition() + " " + record.value()));
                uncommitted.putAll(records.nextOffsets());
                if (!uncommitted.isEmpty()) {
                    try {
                        consumer.commitSync(Map.copyOf(uncommitted));
                        System.out.println("committed");
                        uncommitted.clear();
                    } catch (KafkaException error) {
                        System.out.println("commit failed: " + error);
                    }
                }
            }
        }
    }
}
