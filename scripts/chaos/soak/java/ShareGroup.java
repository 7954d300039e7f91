import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.stream.Stream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.config.ConfigResource;

/**
 * A share group. Every record must be delivered, and a released record must be delivered again. A fault can repeat a
 * delivery, but the broker must never confirm two acceptances of one record.
 */
final class ShareGroup implements Clients.Group {
    private static final String GROUP = "soak-share";

    /** The first offset that no member has processed. A lost record stops this count, which fails the run. */
    final AtomicLongArray firstMissing = Clients.counters("share-group");
    private final AtomicLongArray acceptances = Clients.counters("share-acceptance");
    private final List<OffsetSet> processed = Stream.generate(OffsetSet::new).limit(Clients.PARTITIONS).toList();
    private final List<OffsetSet> accepted = Stream.generate(OffsetSet::new).limit(Clients.PARTITIONS).toList();
    private final Source source;

    /** Stores ranges, so that its size depends only on the number of gaps. */
    private static final class OffsetSet {
        private final TreeMap<Long, Long> endByStart = new TreeMap<>(Map.of(0L, 0L));

        /** Returns false if the set already has the offset. */
        boolean add(long offset) {
            var before = endByStart.floorEntry(offset);
            if (offset < before.getValue()) {
                return false;
            }
            Long end = endByStart.remove(offset + 1);
            endByStart.put(before.getValue() == offset ? before.getKey() : offset, end == null ? offset + 1 : end);
            return true;
        }

        long firstMissing() {
            return endByStart.get(0L);
        }
    }

    ShareGroup(Source source) {
        this.source = source;
    }

    static void configure() throws Exception {
        var group = new ConfigResource(ConfigResource.Type.GROUP, GROUP);
        var change = new AlterConfigOp(new ConfigEntry("share.auto.offset.reset", "earliest"), AlterConfigOp.OpType.SET);
        try (var admin = Admin.create(Clients.settings(Map.of()))) {
            admin.incrementalAlterConfigs(Map.of(group, List.of(change))).all().get();
        }
    }

    private static boolean isReleased(ConsumerRecord<String, String> record) {
        return record.offset() % 100 == 99 && record.deliveryCount().orElseThrow() == 1;
    }

    synchronized void process(ConsumerRecord<String, String> record) {
        Source.verifyJob(record);
        var offsets = processed.get(record.partition());
        offsets.add(record.offset());
        firstMissing.set(record.partition(), offsets.firstMissing());
    }

    synchronized void confirm(ConsumerRecord<String, String> record) {
        Clients.require(accepted.get(record.partition()).add(record.offset()), "accepted twice: %s", record);
        acceptances.incrementAndGet(record.partition());
    }

    @Override
    public void runMember(long deadline) throws Exception {
        var settings = Clients.settings(Map.of("group.id", GROUP, "share.acknowledgement.mode", "explicit"));
        try (var consumer = new KafkaShareConsumer<String, String>(settings)) {
            consumer.subscribe(List.of(source.topic));
            while (System.nanoTime() < deadline && !isDone()) {
                consume(consumer);
            }
        }
    }

    private void consume(KafkaShareConsumer<String, String> consumer) {
        var records = consumer.poll(Clients.POLL);
        for (var record : records) {
            if (isReleased(record)) {
                consumer.acknowledge(record, AcknowledgeType.RELEASE);
            } else {
                process(record);
                consumer.acknowledge(record, AcknowledgeType.ACCEPT);
            }
        }
        consumer.commitSync().forEach((partition, error) -> {
            if (error.isEmpty()) {
                records.records(partition.topicPartition()).stream().filter(it -> !isReleased(it)).forEach(this::confirm);
            }
        });
    }

    @Override
    public boolean isDone() {
        return source.endsAt(firstMissing);
    }
}
