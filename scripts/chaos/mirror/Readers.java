import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** The readers with the Java client. test_promoted.py describes the arguments and the output. */
public final class Readers {
    private Readers() {}

    private static void read(String address, String name) {
        String[] parts = name.split("\\.");
        var partition = new TopicPartition(parts[1], 0);
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", address,
                "client.id", name,
                "isolation.level", parts[3],
                "auto.offset.reset", "none");
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.assign(List.of(partition));
            consumer.seek(partition, Long.parseLong(parts[2]));
            long reported = -1;
            while (true) {
                for (var record : consumer.poll(Duration.ofMillis(500))) {
                    String value = HexFormat.of().formatHex(record.value());
                    System.out.println("record " + name + " " + record.offset() + " " + value);
                }
                if (consumer.position(partition) != reported) {
                    reported = consumer.position(partition);
                    System.out.println("position " + name + " " + reported);
                }
            }
        } catch (RuntimeException error) {
            System.out.println("crash " + name + " " + error);
        }
    }

    public static void main(String[] args) {
        for (String name : List.of(args).subList(1, args.length)) {
            new Thread(() -> read(args[0], name)).start();
        }
    }
}
