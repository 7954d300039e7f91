import java.util.Scanner;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.tool.AbstractJmsMeasurableClient;
import org.apache.activemq.tool.JmsConsumerClient;
import org.apache.activemq.tool.JmsProducerClient;
import org.apache.activemq.tool.properties.ReflectionUtil;

/**
 * Runs a client of ActiveMQ's performance module for each input line, so that the JVM stays warm.
 * A line has tab-separated fields: "produce" or "consume", the broker URL, and the client's KEY=VALUE properties.
 */
public class ActiveMqClient {
    public static void main(String[] unused) throws Exception {
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            String[] words = input.nextLine().split("\t");
            var factory = new ActiveMQConnectionFactory(words[1]);
            AbstractJmsMeasurableClient client =
                words[0].equals("produce") ? new JmsProducerClient(factory) : new JmsConsumerClient(factory);
            client.setClientName("bench");
            for (int index = 2; index < words.length; index++) {
                String[] property = words[index].split("=", 2);
                ReflectionUtil.configureClass(client.getClient(), property[0], property[1]);
            }
            client.getSession(); // Connects before the measurement starts.
            long start = System.nanoTime();
            if (client instanceof JmsProducerClient producer) {
                producer.sendMessages(0, 1);
            } else {
                ((JmsConsumerClient) client).receiveMessages(0, 1);
            }
            System.out.println(Math.round(client.getThroughput() * 1e9 / (System.nanoTime() - start)) + " msg/s");
            System.out.println("END OF RUN");
        }
    }
}
