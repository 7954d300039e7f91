import com.rabbitmq.perf.PerfTest;
import java.util.Scanner;

/** Runs RabbitMQ PerfTest for each input line of tab-separated arguments, so that the JVM stays warm. */
public class RabbitMqClient {
    public static void main(String[] unused) {
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            var options = new PerfTest.PerfTestOptions().setSystemExiter(status -> {
                if (status != 0) {
                    System.exit(status);
                }
            });
            PerfTest.main(input.nextLine().split("\t"), options);
            System.out.println("END OF RUN");
        }
    }
}
