import java.time.Duration;
import org.testcontainers.containers.ContainerLaunchException;
import org.testcontainers.containers.GenericContainer;
import org.testcontainers.containers.Network;
import org.testcontainers.kafka.ConfluentKafkaContainer;
import org.testcontainers.kafka.KafkaContainer;
import org.testcontainers.utility.DockerImageName;

/** Drives the image with Testcontainers. test_docker.py provides the container engine. Argument: IMAGE */
public class KafkaContainerCheck {
    static DockerImageName image;

    public static void main(String[] args) throws Exception {
        image = DockerImageName.parse(args[0]).asCompatibleSubstituteFor("apache/kafka");
        servesAndStops();
        servesAnotherContainer();
        replacesConfluentsImage();
        needsInsecure();
    }

    static void servesAndStops() throws Exception {
        try (var kafka = new KafkaContainer(image).withEnv("CORELOG_INSECURE", "true")) {
            kafka.start();
            String log = kafka.getLogs();
            // Without retries, so that a log line that comes too early is noticed.
            shell(kafka, "curl --fail --silent http://127.0.0.1:9644/ready");
            Orders.main(new String[] {kafka.getBootstrapServers(), "orders"});
            passed("KafkaContainer starts under Docker's default profile, and serves a Java client");

            require(shards(kafka) == 1, "expected one shard: " + log);
            int usedMiB = Integer.parseInt(shell(kafka, "du -sm /var/lib/corelog | cut -f1"));
            require(usedMiB <= 64, "the data directory has " + usedMiB + " MiB");
            passed("the broker has one shard, and " + usedMiB + " MiB of data");

            kafka.getDockerClient().stopContainerCmd(kafka.getContainerId()).withTimeout(60).exec();
            require(exitStatus(kafka) == 0, "the broker did not stop cleanly: " + kafka.getLogs());
            passed("SIGTERM reaches the broker");
        }
    }

    static void servesAnotherContainer() throws Exception {
        try (var network = Network.newNetwork();
             var kafka = new KafkaContainer(image).withEnv("CORELOG_INSECURE", "true").withNetwork(network)
                 .withListener("kafka:19092").withEnv("KAFKA_NUM_PARTITIONS", "3").withEnv("CORELOG_CORES", "0,0");
             var client = new GenericContainer<>(image).withNetwork(network).withCommand("/bin/sleep", "infinity")) {
            kafka.start();
            client.start();
            Orders.main(new String[] {kafka.getBootstrapServers(), "orders"});
            String records = shell(client, "corelog topic consume orders -b kafka:19092 -n 10");
            require(records.lines().count() == 10, "expected ten records: " + records);
            passed("an additional listener serves another container");

            String topic = shell(client, "corelog topic describe orders -b kafka:19092 --json");
            require(topic.matches("(?s).*\"partition\": ?2.*"), "expected three partitions: " + topic);
            require(shards(kafka) == 2, "expected two shards: " + kafka.getLogs());
            passed("KAFKA_* and CORELOG_* variables override the defaults");

            kafka.execInContainer("bash", "-c", "kill -KILL $(pidof corelog)");
            require(exitStatus(kafka) == 137, "the exit status of a killed broker was lost");
            passed("the container exits with the status of the broker");
        }
    }

    static void replacesConfluentsImage() throws Exception {
        var substitute = image.asCompatibleSubstituteFor("confluentinc/cp-kafka");
        try (var kafka = new ConfluentKafkaContainer(substitute).withEnv("CORELOG_INSECURE", "true")) {
            kafka.start();
            Orders.main(new String[] {kafka.getBootstrapServers(), "orders"});
        }
        passed("ConfluentKafkaContainer serves a Java client");
    }

    static void needsInsecure() {
        var log = new StringBuffer();
        try (var kafka = new KafkaContainer(image).withStartupTimeout(Duration.ofSeconds(15))
                .withLogConsumer(frame -> log.append(frame.getUtf8String()))) {
            kafka.start();
            throw new AssertionError("the broker started without CORELOG_INSECURE");
        } catch (ContainerLaunchException expected) {
            require(log.indexOf("--insecure") >= 0 && log.indexOf("RUNNING") < 0, "unexpected log: " + log);
        }
        passed("without CORELOG_INSECURE, the start fails and the log names the remedy");
    }

    static String shell(GenericContainer<?> container, String command) throws Exception {
        var result = container.execInContainer("sh", "-c", command);
        require(result.getExitCode() == 0, command + " failed: " + result);
        return result.getStdout().trim();
    }

    static long shards(GenericContainer<?> container) throws Exception {
        String threads = shell(container, "cat /proc/$(pidof corelog)/task/*/comm");
        return threads.lines().filter(name -> name.matches("shard-\\d+")).distinct().count();
    }

    static int exitStatus(GenericContainer<?> container) {
        return container.getDockerClient().waitContainerCmd(container.getContainerId()).start().awaitStatusCode();
    }

    static void require(boolean condition, String problem) {
        if (!condition) {
            throw new AssertionError(problem);
        }
    }

    static void passed(String description) {
        System.out.println("  ok  " + description);
    }
}
