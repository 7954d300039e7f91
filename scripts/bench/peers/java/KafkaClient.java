import java.util.Scanner;
import org.apache.kafka.tools.ProducerPerformance;

/** Runs kafka-producer-perf-test for each input line of tab-separated arguments, so that the JVM stays warm. */
public class KafkaClient {
    public static void main(String[] unused) throws Exception {
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            ProducerPerformance.main(input.nextLine().split("\t"));
            System.out.println("END OF RUN");
        }
    }
}
