import java.util.List;
import java.util.function.Consumer;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.common.TopicPartition;

/** Shows that the checks of the Java clients accept correct records, and reject each planted fault. */
final class SelfTest {
    public static void main(String[] args) {
        check(SelfTest::takeOver, List.of(2, 3, 4), List.of(List.of(1), List.of(4), List.of(2, 2), List.of(2, 4, 3)));
        check(SelfTest::share, List.of(2, 0, 1), List.of(List.of(0, 2), List.of(0, 1, 2, 1)));
        check(SelfTest::count, List.of(1, 2), List.of(List.of(1), List.of(1, 1), List.of(2, 1), List.of(1, 2, 3)));
        check(Source::verifyJob, job(0), List.of(new ConsumerRecord<>("jobs", 0, 1, "", Source.job(0))));
    }

    private static <T> void check(Consumer<T> check, T correct, List<T> faults) {
        check.accept(correct);
        for (T fault : faults) {
            try {
                check.accept(fault);
            } catch (AssertionError expected) {
                continue;
            }
            throw new AssertionError("the planted fault " + fault + " was not detected");
        }
    }

    private static ConsumerRecord<String, String> job(int offset) {
        return new ConsumerRecord<>("jobs", 0, offset, "", Source.job(offset * Clients.PARTITIONS));
    }

    /** A member reads these offsets, after its predecessor has read three records and committed two. */
    private static void takeOver(List<Integer> offsets) {
        var group = new ConsumerGroup("classic", null);
        var first = group.new Member();
        List.of(0, 1, 2).forEach(it -> first.verify(job(it)));
        group.committed.set(0, 2);
        var second = group.new Member();
        second.onPartitionsAssigned(List.of(new TopicPartition("jobs", 0)));
        offsets.forEach(it -> second.verify(job(it)));
    }

    private static void share(List<Integer> offsets) {
        var group = new ShareGroup(null);
        for (int offset : offsets) {
            group.process(job(offset));
            group.confirm(job(offset));
        }
        Clients.require(group.firstMissing.get(0) == 3, "a record is missing");
    }

    private static void count(List<Integer> output) {
        var counts = new Counts();
        counts.expect("word word");
        output.forEach(it -> counts.verify("word", it));
        Clients.require(counts.isExact(), "a count is missing");
    }
}
