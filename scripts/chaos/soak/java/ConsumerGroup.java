import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLongArray;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RebalanceInProgressException;
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.errors.StaleMemberEpochException;

/**
 * A consumer group of either protocol. A partition's new owner must start between the last acknowledged commit and the
 * first unread record, and must then receive consecutive records.
 */
final class ConsumerGroup implements Clients.Group {
    final AtomicLongArray committed;
    private final AtomicLongArray firstUnread = new AtomicLongArray(Clients.PARTITIONS);
    private final String protocol;
    private final Source source;

    ConsumerGroup(String protocol, Source source) {
        this.protocol = protocol;
        this.source = source;
        committed = Clients.counters(protocol + "-group");
    }

    final class Member implements ConsumerRebalanceListener {
        private final long[] minOffsets = new long[Clients.PARTITIONS];
        private final Map<TopicPartition, OffsetAndMetadata> positions = new HashMap<>();

        @Override
        public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
            partitions.forEach(it -> minOffsets[it.partition()] = committed.get(it.partition()));
        }

        @Override
        public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
            partitions.forEach(positions::remove);
        }

        void verify(ConsumerRecord<String, String> record) {
            Source.verifyJob(record);
            long offset = record.offset();
            var partition = new TopicPartition(record.topic(), record.partition());
            var position = positions.put(partition, new OffsetAndMetadata(offset + 1));
            long min = position == null ? minOffsets[record.partition()] : position.offset();
            long max = position == null ? firstUnread.get(record.partition()) : position.offset();
            Clients.require(min <= offset && offset <= max,
                    "the %s group read %s at offset %d, expected %d to %d", protocol, partition, offset, min, max);
            firstUnread.accumulateAndGet(record.partition(), offset + 1, Math::max);
        }

        void commit(KafkaConsumer<String, String> consumer) {
            var offsets = Map.copyOf(positions);
            try {
                consumer.commitSync(offsets);
                offsets.forEach((it, position) -> committed.accumulateAndGet(it.partition(), position.offset(), Math::max));
            } catch (CommitFailedException | RebalanceInProgressException | RetriableException
                    | StaleMemberEpochException error) {
                System.out.println("a commit of the " + protocol + " group has no known outcome: " + error);
            }
        }
    }

    @Override
    public void runMember(long deadline) throws Exception {
        var settings = Clients.settings(Map.of(
                "group.id", "soak-" + protocol,
                "group.protocol", protocol,
                "enable.auto.commit", false,
                "auto.offset.reset", "earliest"));
        if (protocol.equals("classic")) {
            settings.put("session.timeout.ms", 20_000);
        }
        try (var consumer = new KafkaConsumer<String, String>(settings)) {
            var member = new Member();
            consumer.subscribe(List.of(source.topic), member);
            while (System.nanoTime() < deadline && !isDone()) {
                consumer.poll(Clients.POLL).forEach(member::verify);
                member.commit(consumer);
                Thread.sleep(1000);
            }
        }
    }

    @Override
    public boolean isDone() {
        return source.endsAt(committed);
    }
}
