import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.broker.region.policy.PolicyEntry;
import org.apache.activemq.broker.region.policy.PolicyMap;

/** Runs ActiveMQ with its default KahaDB store. The arguments are the data directory and the listener URL. */
public class ActiveMqBroker {
    public static void main(String[] arguments) throws Exception {
        var broker = new BrokerService();
        broker.setDataDirectory(arguments[0]);
        broker.setUseJmx(false);
        // The limit in the distribution's activemq.xml.
        broker.getSystemUsage().getMemoryUsage().setPercentOfJvmHeap(70);
        // With the default page of 200 messages, a consumer that acknowledges larger groups stalls for up to 30 seconds.
        var policy = new PolicyEntry();
        policy.setMaxPageSize(1000);
        var policies = new PolicyMap();
        policies.setDefaultEntry(policy);
        broker.setDestinationPolicy(policies);
        broker.addConnector(arguments[1]);
        broker.start();
        broker.waitUntilStopped();
    }
}
