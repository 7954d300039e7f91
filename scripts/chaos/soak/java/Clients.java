import java.io.FileReader;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.Random;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLongArray;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The program with the soak's Java clients. load.py describes its reports and how it stops. */
final class Clients {
    static final int PARTITIONS = 4;
    static final Duration POLL = Duration.ofMillis(500);
    private static final Map<String, AtomicLongArray> PROGRESS = new ConcurrentHashMap<>();
    private static final List<Thread> THREADS = new ArrayList<>();

    interface Job {
        void run() throws Exception;
    }

    interface Group {
        /** Runs one member until System.nanoTime() reaches the deadline, or the group is done. */
        void runMember(long deadline) throws Exception;

        boolean isDone();
    }

    public static void main(String[] args) throws Exception {
        ShareGroup.configure();
        var jobs = new Source("jobs", Source::job);
        var counts = new Counts();
        spawn(jobs::write);
        spawn(counts.lines::write);
        spawn(counts::read);
        var seeds = new Random(Long.parseLong(System.getenv("SEED")));
        var groups = List.of(new ConsumerGroup("classic", jobs), new ConsumerGroup("consumer", jobs), new ShareGroup(jobs));
        for (Group group : groups) {
            // One member stays for the whole run, because the replacement of a stuck member would hide its stall.
            spawn(() -> group.runMember(Long.MAX_VALUE));
            var random = new Random(seeds.nextLong());
            spawn(() -> {
                while (!group.isDone()) {
                    group.runMember(System.nanoTime() + Duration.ofSeconds(random.nextInt(20, 120)).toNanos());
                }
            });
        }
        for (boolean isRunning = true; isRunning; ) {
            Thread.sleep(2000);
            isRunning = THREADS.stream().anyMatch(Thread::isAlive);
            PROGRESS.forEach((feature, values) ->
                    System.out.println("progress " + feature + values.toString().replaceAll("\\D+", " ")));
        }
    }

    private static void spawn(Job job) {
        var thread = new Thread(() -> {
            try {
                job.run();
            } catch (Throwable error) {
                fail(error);
            }
        });
        THREADS.add(thread);
        thread.start();
    }

    static void fail(Throwable error) {
        error.printStackTrace();
        System.out.println("failed " + error);
        Runtime.getRuntime().halt(1);
    }

    static void require(boolean condition, String format, Object... values) {
        if (!condition) {
            throw new AssertionError(format.formatted(values));
        }
    }

    /** Returns a count for each partition. The counts are reported as the progress of the feature. */
    static AtomicLongArray counters(String feature) {
        var counts = new AtomicLongArray(PARTITIONS);
        PROGRESS.put(feature, counts);
        return counts;
    }

    static boolean isStopping() {
        return Files.exists(Path.of("stop"));
    }

    static Properties settings(Map<String, Object> own) throws IOException {
        var settings = new Properties();
        try (var file = new FileReader("app.properties")) {
            settings.load(file);
        }
        for (String part : List.of("key", "value")) {
            settings.put(part + ".serializer", StringSerializer.class);
            settings.put(part + ".deserializer", StringDeserializer.class);
        }
        settings.put("request.timeout.ms", 10_000);
        settings.putAll(own);
        return settings;
    }
}
