import org.apache.activemq.broker.BrokerService;

/** Runs ActiveMQ with its default KahaDB store. The arguments are the data directory and the listener URL. */
public class ActiveMqBroker {
    public static void main(String[] arguments) throws Exception {
        var broker = new BrokerService();
        broker.setDataDirectory(arguments[0]);
        broker.setUseJmx(false);
        // The limit in the distribution's activemq.xml.
        broker.getSystemUsage().getMemoryUsage().setPercentOfJvmHeap(70);
        broker.addConnector(arguments[1]);
        broker.start();
        broker.waitUntilStopped();
    }
}
