import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.KafkaFuture;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.protocol.ApiMessage;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.requests.RequestHeader;
import org.apache.kafka.common.requests.RequestUtils;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Checks the protocol additions of Kafka 4.2 to 4.4 against a single node. Requests that the clients do not let an
 * application choose are encoded with Kafka's message classes. Arguments: HOST:PORT and a unique run id.
 */
public class Protocol {
    static String address, run;
    static Admin admin;

    interface Check { void run() throws Exception; }

    public static void main(String[] args) {
        address = args[0];
        run = args[1];
        admin = Admin.create(Map.of("bootstrap.servers", address));
        check("versions", Protocol::versions);
        check("misrouted connections", Protocol::misrouted);
        check("topic configs", Protocol::topicConfigs);
        check("decompressed record size", Protocol::decompressedSize);
        check("earliest pending upload", Protocol::pendingUpload);
        check("offsets by topic id", Protocol::offsetsById);
        check("transactional offsets by topic id", Protocol::transactionalOffsets);
        check("assignment epochs", Protocol::assignmentEpochs);
        check("assignment interval of consumer groups", Protocol::consumerInterval);
        check("assignment interval of share groups", Protocol::shareInterval);
        check("controllers", Protocol::controllers);
        check("DeleteGroups and WriteTxnMarkers", Protocol::smallVersions);
        check("fetch session on new connections", Protocol::fetchSession);
        System.out.println("end");
        System.exit(0);
    }

    static void versions() throws Exception {
        ApiVersionsResponseData response = call(apiVersions(), 5);
        for (ApiKeys key : List.of(ApiKeys.API_VERSIONS, ApiKeys.LIST_OFFSETS, ApiKeys.OFFSET_COMMIT, ApiKeys.OFFSET_FETCH,
                ApiKeys.TXN_OFFSET_COMMIT, ApiKeys.DELETE_GROUPS, ApiKeys.WRITE_TXN_MARKERS, ApiKeys.ADD_RAFT_VOTER,
                ApiKeys.UNREGISTER_CONTROLLER)) {
            same(key + " " + response.apiKeys().find(key.id).maxVersion(), key + " " + key.latestVersion(false));
        }
    }

    static void misrouted() throws Exception {
        String cluster = admin.describeCluster().clusterId().get();
        same(identify(null, -1), Errors.NONE);
        same(identify(cluster, nodeId()), Errors.NONE);
        same(identify(cluster, nodeId() + 1), Errors.REBOOTSTRAP_REQUIRED);
        same(identify("other", nodeId()), Errors.REBOOTSTRAP_REQUIRED);
        same(identify(cluster, -1), Errors.INVALID_REQUEST);
        same(identify(null, nodeId()), Errors.INVALID_REQUEST);
    }

    static void topicConfigs() throws Exception {
        Map<String, String> defaults = Map.of("max.decompressed.message.bytes", "2147483639", "remote.copy.lag.ms", "0",
            "remote.copy.lag.bytes", "-1", "errors.deadletterqueue.group.enable", "false");
        Map<String, String> own = Map.of("max.decompressed.message.bytes", "5000", "remote.copy.lag.ms", "60000",
            "remote.copy.lag.bytes", "1000000", "errors.deadletterqueue.group.enable", "true");
        for (Map<String, String> configs : List.of(Map.<String, String>of(), own)) {
            Config created = admin.createTopics(List.of(newTopic("configs" + configs.size(), 1).configs(configs)))
                .config(name("configs" + configs.size())).get();
            defaults.forEach((key, value) -> same(created.get(key).value(), configs.getOrDefault(key, value)));
        }
        for (var bad : List.of(Map.of("max.decompressed.message.bytes", "0"), Map.of("remote.copy.lag.ms", "-2"))) {
            same(errorOf(admin.createTopics(List.of(newTopic("bad", 1).configs(bad))).all()), Errors.INVALID_CONFIG);
        }
    }

    static void decompressedSize() throws Exception {
        create(newTopic("limited", 1).configs(Map.of("max.decompressed.message.bytes", "5000")));
        for (String codec : List.of("gzip", "none")) {
            try (var producer = producer(Map.of("compression.type", codec, "enable.idempotence", false))) {
                same(errorOf(producer.send(new ProducerRecord<>(name("limited"), new byte[4900]))), Errors.NONE);
                same(errorOf(producer.send(new ProducerRecord<>(name("limited"), new byte[5000]))),
                    codec.equals("none") ? Errors.NONE : Errors.INVALID_RECORD);
            }
        }
    }

    static void pendingUpload() throws Exception {
        create(newTopic("local", 1));
        var partition = new TopicPartition(name("local"), 0);
        same(admin.listOffsets(Map.of(partition, OffsetSpec.earliestPendingUpload())).partitionResult(partition).get().offset(), -1L);
    }

    static void offsetsById() throws Exception {
        Uuid id = create(newTopic("ids", 1)), unknown = Uuid.randomUuid();
        var partition = new TopicPartition(name("ids"), 0);
        try (var consumer = consumer("ids")) {
            consumer.subscribe(List.of(name("ids")));
            await(() -> consumer.poll(Duration.ofMillis(20)).isEmpty() && !consumer.assignment().isEmpty());
            consumer.commitSync(Map.of(partition, new OffsetAndMetadata(3)));
            same(consumer.committed(Set.of(partition)).get(partition).offset(), 3L);
        }
        same(commit("ids", "", -1, id, 0), Errors.NONE);
        same(commit("ids", "", -1, unknown, 0), Errors.UNKNOWN_TOPIC_ID);
        same(committed("ids", List.of(id, unknown)), List.of(id + " NONE 7", unknown + " UNKNOWN_TOPIC_ID -1"));
        same(committed("ids", null), List.of(id + " NONE 7"));
    }

    @SuppressWarnings("removal")
    static void transactionalOffsets() throws Exception {
        Uuid id = create(newTopic("txn", 1));
        var offsets = Map.of(new TopicPartition(name("txn"), 0), new OffsetAndMetadata(5));
        try (var producer = producer(Map.of("transactional.id", name("txn")))) {
            producer.initTransactions();
            producer.beginTransaction();
            producer.partitionsFor(name("txn"));
            producer.sendOffsetsToTransaction(offsets, new ConsumerGroupMetadata(name("txn")));
            producer.commitTransaction();
        }
        await(() -> committed("txn", null).equals(List.of(id + " NONE 5")));
        InitProducerIdResponseData producer = call(new InitProducerIdRequestData().setTransactionalId(name("raw"))
            .setTransactionTimeoutMs(60_000), 5);
        Member member = new Member("txn", "txn", false).heartbeat();
        same(commitInTransaction(producer, "txn", member.id, member.epoch, Uuid.randomUuid()), Errors.UNKNOWN_TOPIC_ID);
        same(commitInTransaction(producer, "txn", member.id, member.epoch + 1, id), Errors.STALE_MEMBER_EPOCH);
        same(commitInTransaction(producer, "absent", member.id, 1, id), Errors.GROUP_ID_NOT_FOUND);
        same(commitInTransaction(producer, "txn", member.id, member.epoch, id), Errors.NONE);
        member.leave();
    }

    static void assignmentEpochs() throws Exception {
        Uuid id = create(newTopic("epochs", 2));
        setInterval("epochs", "consumer", 0);
        Member a = new Member("epochs", "epochs", false), b = new Member("epochs", "epochs", false);
        await(() -> a.heartbeat().partitions.size() == 2);
        int first = a.epoch;
        await(() -> b.heartbeat().partitions.size() == 1 & a.heartbeat().epoch > first);
        int kept = a.partitions.get(0), moved = b.partitions.get(0);
        same(commit("epochs", a.id, first, id, kept), Errors.NONE);
        same(commit("epochs", a.id, first, id, moved), Errors.STALE_MEMBER_EPOCH);
        b.leave();
        await(() -> a.heartbeat().partitions.size() == 2);
        same(commit("epochs", a.id, first, id, kept), Errors.NONE);
        same(commit("epochs", a.id, first, id, moved), Errors.STALE_MEMBER_EPOCH);
        same(commit("epochs", a.id, a.epoch + 1, id, kept), Errors.STALE_MEMBER_EPOCH);
        a.leave();
    }

    static void consumerInterval() throws Exception { interval("consumer"); }

    static void shareInterval() throws Exception { interval("share"); }

    /** With a long interval, a second member stays at the first member's epoch until the interval is lowered. */
    static void interval(String type) throws Exception {
        var group = new ConfigResource(ConfigResource.Type.GROUP, name(type));
        create(newTopic(type, 2));
        same(admin.describeConfigs(List.of(group)).all().get().get(group).get(type + ".assignment.interval.ms").value(), "1000");
        same(errorOf(alterInterval(type, type, 15_001)), Errors.INVALID_CONFIG);
        setInterval(type, type, 0);
        Member a = new Member(type, type, type.equals("share")), b = new Member(type, type, type.equals("share"));
        await(() -> a.heartbeat().partitions.size() == 2);
        setInterval(type, type, 15_000);
        for (int round = 0; round < 3; round++) {
            same(List.of(b.heartbeat().epoch, b.partitions.size(), a.heartbeat().partitions.size()), List.of(a.epoch, 0, 2));
        }
        setInterval(type, type, 0);
        int delayed = b.epoch;
        await(() -> a.heartbeat().epoch > delayed & !b.heartbeat().partitions.isEmpty());
        a.leave();
        b.leave();
    }

    static void controllers() throws Exception {
        same(errorOf(admin.unregisterController(4711).all()), Errors.CONTROLLER_ID_NOT_REGISTERED);
        same(errorOf(admin.unregisterController(nodeId()).all()), Errors.INVALID_REQUEST);
        AddRaftVoterResponseData added = call(new AddRaftVoterRequestData().setClusterId("other").setAckWhenCommitted(false), 1);
        same(Errors.forCode(added.errorCode()), Errors.INCONSISTENT_CLUSTER_ID);
    }

    static void smallVersions() throws Exception {
        DeleteGroupsResponseData deleted = call(new DeleteGroupsRequestData().setGroupsNames(List.of(name("ids"), name("never"))), 3);
        same(Errors.forCode(deleted.results().find(name("ids")).errorCode()), Errors.NONE);
        same(Errors.forCode(deleted.results().find(name("never")).errorCode()), Errors.GROUP_ID_NOT_FOUND);

        create(newTopic("markers", 1));
        var partition = new TopicPartition(name("markers"), 0);
        var producer = producer(Map.of("transactional.id", name("markers")));
        producer.initTransactions();
        producer.beginTransaction();
        producer.send(new ProducerRecord<>(name("markers"), new byte[1])).get();
        ProducerState open = admin.describeProducers(List.of(partition)).partitionResult(partition).get().activeProducers().get(0);
        // In transaction version 2, only a marker with a higher epoch ends the transaction.
        for (int bump = 0; bump <= 1; bump++) {
            var topic = new WriteTxnMarkersRequestData.WritableTxnMarkerTopic().setName(name("markers")).setPartitionIndexes(List.of(0));
            var marker = new WriteTxnMarkersRequestData.WritableTxnMarker().setProducerId(open.producerId())
                .setProducerEpoch((short) (open.producerEpoch() + bump)).setTransactionVersion((byte) 2).setTopics(List.of(topic));
            WriteTxnMarkersResponseData written = call(new WriteTxnMarkersRequestData().setMarkers(List.of(marker)), 2);
            same(Errors.forCode(written.markers().get(0).topics().get(0).partitions().get(0).errorCode()),
                bump == 0 ? Errors.INVALID_PRODUCER_EPOCH : Errors.NONE);
        }
        producer.close(Duration.ZERO);
    }

    static void fetchSession() throws Exception {
        var topic = new FetchRequestData.FetchTopic().setTopicId(create(newTopic("session", 1)))
            .setPartitions(List.of(new FetchRequestData.FetchPartition().setPartitionMaxBytes(1000)));
        FetchResponseData opened = call(new FetchRequestData().setSessionEpoch(0).setTopics(List.of(topic)), 17);
        for (int epoch = 1; epoch <= 4; epoch++) {
            FetchResponseData next = call(new FetchRequestData().setSessionId(opened.sessionId()).setSessionEpoch(epoch), 17);
            same(Errors.forCode(next.errorCode()) + " " + next.sessionId(), "NONE " + opened.sessionId());
        }
    }

    /** A member of a consumer group or share group that subscribes to one topic and accepts every assignment. */
    static class Member {
        final String id = Uuid.randomUuid().toString(), group;
        final List<String> topics;
        final boolean isShare;
        int epoch;
        Uuid topicId;
        List<Integer> partitions = List.of();

        Member(String group, String topic, boolean isShare) {
            this.group = name(group);
            this.topics = List.of(name(topic));
            this.isShare = isShare;
        }

        Member heartbeat() throws Exception {
            if (isShare) {
                ShareGroupHeartbeatResponseData response = call(new ShareGroupHeartbeatRequestData().setGroupId(group)
                    .setMemberId(id).setMemberEpoch(epoch).setSubscribedTopicNames(topics), 1);
                same(Errors.forCode(response.errorCode()), Errors.NONE);
                epoch = response.memberEpoch();
                if (response.assignment() != null) {
                    partitions = response.assignment().topicPartitions().stream().flatMap(it -> it.partitions().stream()).toList();
                }
                return this;
            }
            var owned = new ConsumerGroupHeartbeatRequestData.TopicPartitions().setTopicId(topicId).setPartitions(partitions);
            ConsumerGroupHeartbeatResponseData response = call(new ConsumerGroupHeartbeatRequestData().setGroupId(group)
                .setMemberId(id).setMemberEpoch(epoch).setRebalanceTimeoutMs(60_000).setSubscribedTopicNames(topics)
                .setTopicPartitions(partitions.isEmpty() ? List.of() : List.of(owned)), 1);
            same(Errors.forCode(response.errorCode()), Errors.NONE);
            epoch = response.memberEpoch();
            if (response.assignment() != null) {
                response.assignment().topicPartitions().forEach(it -> topicId = it.topicId());
                partitions = response.assignment().topicPartitions().stream().flatMap(it -> it.partitions().stream()).toList();
            }
            return this;
        }

        void leave() throws Exception {
            epoch = -1;
            heartbeat();
        }
    }

    /** Commits offset 7. */
    static Errors commit(String group, String member, int epoch, Uuid topicId, int index) throws Exception {
        var partition = new OffsetCommitRequestData.OffsetCommitRequestPartition().setPartitionIndex(index).setCommittedOffset(7);
        var topic = new OffsetCommitRequestData.OffsetCommitRequestTopic().setTopicId(topicId).setPartitions(List.of(partition));
        OffsetCommitResponseData response = call(new OffsetCommitRequestData().setGroupId(name(group)).setMemberId(member)
            .setGenerationIdOrMemberEpoch(epoch).setTopics(List.of(topic)), 10);
        same(response.topics().get(0).topicId(), topicId);
        return Errors.forCode(response.topics().get(0).partitions().get(0).errorCode());
    }

    static Errors commitInTransaction(InitProducerIdResponseData producer, String group, String member, int epoch, Uuid topicId)
            throws Exception {
        var topic = new TxnOffsetCommitRequestData.TxnOffsetCommitRequestTopic().setTopicId(topicId)
            .setPartitions(List.of(new TxnOffsetCommitRequestData.TxnOffsetCommitRequestPartition()));
        TxnOffsetCommitResponseData response = call(new TxnOffsetCommitRequestData().setTransactionalId(name("raw"))
            .setProducerId(producer.producerId()).setProducerEpoch(producer.producerEpoch()).setGroupId(name(group))
            .setMemberId(member).setGenerationIdOrMemberEpoch(epoch).setTopics(List.of(topic)), 6);
        same(response.topics().get(0).topicId(), topicId);
        return Errors.forCode(response.topics().get(0).partitions().get(0).errorCode());
    }

    /** Returns "TOPIC_ID ERROR OFFSET" for partition 0 of each topic, or of all topics if `ids` is null. */
    static List<String> committed(String group, List<Uuid> ids) throws Exception {
        var topics = ids == null ? null : ids.stream()
            .map(id -> new OffsetFetchRequestData.OffsetFetchRequestTopics().setTopicId(id).setPartitionIndexes(List.of(0))).toList();
        OffsetFetchResponseData response = call(new OffsetFetchRequestData().setGroups(List.of(
            new OffsetFetchRequestData.OffsetFetchRequestGroup().setGroupId(name(group)).setTopics(topics))), 10);
        return response.groups().get(0).topics().stream().map(topic -> topic.topicId() + " "
            + Errors.forCode(topic.partitions().get(0).errorCode()) + " " + topic.partitions().get(0).committedOffset()).toList();
    }

    static KafkaFuture<Void> alterInterval(String group, String type, int ms) {
        var set = new AlterConfigOp(new ConfigEntry(type + ".assignment.interval.ms", "" + ms), AlterConfigOp.OpType.SET);
        return admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, name(group)), List.of(set))).all();
    }

    /** Sets a group's assignment interval. Kafka's coordinator applies a config shortly after DescribeConfigs shows it. */
    static void setInterval(String group, String type, int ms) throws Exception {
        alterInterval(group, type, ms).get();
        var resource = new ConfigResource(ConfigResource.Type.GROUP, name(group));
        await(() -> admin.describeConfigs(List.of(resource)).all().get().get(resource)
            .get(type + ".assignment.interval.ms").value().equals("" + ms));
        Thread.sleep(ms == 0 ? 0 : 500);
    }

    static ApiVersionsRequestData apiVersions() {
        return new ApiVersionsRequestData().setClientSoftwareName("interop").setClientSoftwareVersion("1");
    }

    static Errors identify(String cluster, int node) throws Exception {
        ApiVersionsResponseData response = call(apiVersions().setClusterId(cluster).setNodeId(node), 5);
        return Errors.forCode(response.errorCode());
    }

    static int nodeId() throws Exception { return admin.describeCluster().nodes().get().iterator().next().id(); }

    static String name(String suffix) { return "protocol-" + run + "-" + suffix; }

    static NewTopic newTopic(String suffix, int partitions) { return new NewTopic(name(suffix), partitions, (short) 1); }

    /** Creates a topic and waits until the broker leads it. */
    static Uuid create(NewTopic topic) throws Exception {
        Uuid id = admin.createTopics(List.of(topic)).topicId(topic.name()).get();
        await(() -> errorOf(admin.listOffsets(Map.of(new TopicPartition(topic.name(), 0), OffsetSpec.latest())).all()) == Errors.NONE);
        return id;
    }

    static KafkaProducer<byte[], byte[]> producer(Map<String, Object> own) {
        Map<String, Object> configs = new HashMap<>(own);
        configs.put("bootstrap.servers", address);
        return new KafkaProducer<>(configs, new ByteArraySerializer(), new ByteArraySerializer());
    }

    static KafkaConsumer<byte[], byte[]> consumer(String group) {
        return new KafkaConsumer<>(Map.of("bootstrap.servers", address, "group.id", name(group), "group.protocol", "consumer",
            "enable.auto.commit", false, "fetch.max.wait.ms", 20), new ByteArrayDeserializer(), new ByteArrayDeserializer());
    }

    /** Sends a request on a new connection. Repeats it while a coordinator is not ready. */
    @SuppressWarnings("unchecked")
    static <T extends ApiMessage> T call(ApiMessage request, int version) throws Exception {
        var header = new RequestHeader(ApiKeys.forId(request.apiKey()), (short) version, "interop", 1);
        ByteBuffer bytes = RequestUtils.serialize(header.data(), header.headerVersion(), request, (short) version);
        var notReady = Set.of(Errors.COORDINATOR_LOAD_IN_PROGRESS, Errors.COORDINATOR_NOT_AVAILABLE, Errors.NOT_COORDINATOR);
        int colon = address.lastIndexOf(':');
        for (int attempt = 0; ; attempt++) {
            try (var socket = new Socket(address.substring(0, colon), Integer.parseInt(address.substring(colon + 1)))) {
                socket.setSoTimeout(60_000);
                socket.setTcpNoDelay(true);
                var out = new DataOutputStream(socket.getOutputStream());
                out.writeInt(bytes.remaining());
                out.write(bytes.array(), bytes.position(), bytes.remaining());
                var in = new DataInputStream(socket.getInputStream());
                var frame = ByteBuffer.wrap(in.readNBytes(in.readInt()));
                AbstractResponse response = AbstractResponse.parseResponse(frame, header);
                if (attempt == 600 || Collections.disjoint(response.errorCounts().keySet(), notReady)) return (T) response.data();
            }
            Thread.sleep(100);
        }
    }

    static Errors errorOf(java.util.concurrent.Future<?> result) throws InterruptedException {
        try {
            result.get();
            return Errors.NONE;
        } catch (ExecutionException e) {
            return Errors.forException(e.getCause());
        }
    }

    static void await(Callable<Boolean> condition) throws Exception {
        for (long end = System.nanoTime() + 60_000_000_000L; !condition.call(); Thread.sleep(20)) {
            if (System.nanoTime() > end) throw new AssertionError("timed out");
        }
    }

    static void same(Object actual, Object expected) {
        if (!Objects.equals(actual, expected)) throw new AssertionError("got " + actual + ", expected " + expected);
    }

    static void check(String name, Check check) {
        try {
            check.run();
            System.out.println("pass " + name);
        } catch (Exception | AssertionError e) {
            e.printStackTrace();
            System.out.println("FAIL " + name + ": " + e);
        }
    }
}
