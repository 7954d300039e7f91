import java.util.HashMap;
import java.util.Map;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.server.policy.AlterConfigPolicy;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** The rules of test_topic_rules.py, as a plugin for Apache Kafka. A plugin must know the defaults itself. */
public final class Policy implements CreateTopicPolicy, AlterConfigPolicy {
    private static final String RETENTION = "retention.ms";
    private static final String DEFAULT_RETENTION = "604800000";

    @Override
    public void validate(CreateTopicPolicy.RequestMetadata topic) {
        var assignments = topic.replicasAssignments();
        int partitions = assignments == null ? topic.numPartitions() : assignments.size();
        int replicas = assignments == null ? topic.replicationFactor() : assignments.get(0).size();
        require(topic.topic().matches("team-.*"), "name");
        require(partitions <= 4, "partitions");
        require(replicas >= Integer.getInteger("min.replicas"), "replicas");
        Map<String, String> configs = new HashMap<>(topic.configs());
        configs.putIfAbsent(RETENTION, DEFAULT_RETENTION);
        check(configs);
    }

    @Override
    public void validate(AlterConfigPolicy.RequestMetadata change) {
        if (change.resource().type() == ConfigResource.Type.TOPIC) {
            check(change.configs());
        }
    }

    /** A null value removes the override. */
    private static void check(Map<String, String> configs) {
        if (configs.containsKey(RETENTION)) {
            String text = configs.get(RETENTION);
            long ms = Long.parseLong(text == null ? DEFAULT_RETENTION : text.trim());
            require(ms >= 3_600_000 && ms <= Long.getLong("max.retention.ms"), RETENTION);
        }
        String unclean = configs.get("unclean.leader.election.enable");
        require(unclean == null || !unclean.trim().equalsIgnoreCase("true"), "unclean elections");
        String cleanup = configs.get("cleanup.policy");
        require(cleanup == null || !cleanup.contains("compact"), "compaction");
    }

    private static void require(boolean holds, String rule) {
        if (!holds) {
            throw new PolicyViolationException(rule);
        }
    }

    @Override
    public void configure(Map<String, ?> configs) {}

    @Override
    public void close() {}
}
