"""RabbitMQ, ActiveMQ and NATS JetStream, each driven by its own benchmark client with the workload of the paper."""

import contextlib
import os

from brokers import free_port

from . import install
from .processes import JavaClient, Meter, RunFailed, RunLength, Server, find_number, java, run_client

MESSAGE_BYTES, BATCHES, PREFETCH = 200, (1, 50), 1000
# Maximum number of unacknowledged messages of a producer.
WINDOW = 500
# Limits disk use, because each round's consumer empties the queue.
MAX_RUN_MESSAGES = 2_000_000


class Queue:
    """Subclasses provide `prepare`, and `send` and `receive`, which return the rate in messages per second."""

    def __init__(self, name, server, java_client, **about):
        self.name, self.server, self.java_client, self.about = name, server, java_client, about
        self.lengths, self.backlog = {batch: RunLength(MAX_RUN_MESSAGES) for batch in BATCHES}, 0

    def broker_pid(self):
        return self.server.process.pid

    def meter(self):
        return Meter([self.broker_pid()], self.java_client and self.java_client.pid())

    def produce(self, batch, seconds):
        length = self.lengths[batch]
        count, meter = length.records(seconds), self.meter()
        length.rate = self.send(batch, count)
        self.backlog += count
        return meter.finish(count, MESSAGE_BYTES, length.rate)

    def consume(self, _seconds):
        """Reads all messages that were produced since the previous call."""
        count, self.backlog = self.backlog, 0
        if not count:
            raise RunFailed("the queue is empty because the producers failed")
        meter = self.meter()
        return meter.finish(count, MESSAGE_BYTES, self.receive(count))


class RabbitMq(Queue):
    def __init__(self, kind, server, port_mapper, client):
        super().__init__(
            f"RabbitMQ, {kind}",
            server,
            client,
            product="rabbitmq",
            version=install.VERSIONS["rabbitmq"],
            flushes=kind == "quorum",
            durability=f"durable {kind} queue, persistent messages, publisher confirms",
            client=f"PerfTest {install.VERSIONS['perf-test']}. "
            f"{WINDOW} unconfirmed messages in both producer runs, because "
            f"AMQP 0-9-1 has no batches. Prefetch {PREFETCH}, one acknowledgement per 100 messages.",
        )
        self.kind, self.port_mapper = kind, port_mapper

    def prepare(self):
        home, directory, mapper_port = install.path("rabbitmq"), self.server.dir, str(self.port_mapper.port)
        # Erlang would otherwise start its port mapper as a daemon, which outlives the benchmark.
        self.port_mapper.ensure_started([home / "bin/epmd", "-address", "127.0.0.1", "-port", mapper_port])
        (directory / "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = 127.0.0.1:{self.server.port}\ndistribution.listener.interface = 127.0.0.1\n")
        self.server.ensure_started(
            [home / "lib/rabbitmq/sbin/rabbitmq-server"], PATH=f"{home / 'bin'}:{os.environ['PATH']}", HOME=directory,
            ERL_EPMD_PORT=mapper_port, RABBITMQ_NODENAME="bench@localhost", RABBITMQ_DIST_PORT=str(free_port()),
            RABBITMQ_CONFIG_FILE=directory / "rabbitmq.conf", RABBITMQ_MNESIA_BASE=directory / "data",
            RABBITMQ_LOG_BASE=directory, RABBITMQ_PID_FILE=directory / "pid",
            RABBITMQ_ENABLED_PLUGINS_FILE=directory / "plugins")

    def broker_pid(self):
        return int((self.server.dir / "pid").read_text())

    def perf_test(self, flags):
        return self.java_client.run(
            *(
                f"--uri amqp://127.0.0.1:{self.server.port} --queue {self.kind} "
                f"--routing-key {self.kind} --flag persistent "
                f"--auto-delete false --queue-args x-queue-type={self.kind} {flags}"
            ).split()
        )

    def send(self, _batch, count):
        output = self.perf_test(f"--consumers 0 --size {MESSAGE_BYTES} --confirm {WINDOW} --pmessages {count}")
        return find_number(r"sending rate avg: ([\d.]+)", output)

    def receive(self, count):
        output = self.perf_test(f"--producers 0 --qos {PREFETCH} --multi-ack-every 100 --cmessages {count}")
        return find_number(r"receiving rate avg: ([\d.]+)", output)


class ActiveMq(Queue):
    # ActiveMQ adds this many bytes to each message when it accounts for the producer window.
    MESSAGE_OVERHEAD = 1024

    def __init__(self, is_async, server, client):
        window = (
            f"A producer window of about {WINDOW} messages in both producer runs, without batches."
            if is_async
            else "One message, or one transaction of 50, in flight: a flushed send blocks this client."
        )
        super().__init__(
            "ActiveMQ, async" if is_async else "ActiveMQ",
            server,
            client,
            product="activemq",
            version=f"Classic {install.VERSIONS['activemq']}",
            flushes=not is_async,
            durability="KahaDB, persistent messages, " + ("useAsyncSend=true" if is_async else "default"),
            client=f"Performance module {install.VERSIONS['activemq-perf']}. "
            f"{window} Prefetch and maxPageSize {PREFETCH}, "
            f"one transaction per {WINDOW} received messages.",
        )
        self.is_async, self.url, self.payload = is_async, f"tcp://127.0.0.1:{server.port}", server.dir / "payload"
        self.destination = f"destName=queue://{'async' if is_async else 'default'}"
        # The client's own payload consists of NUL characters, which take two bytes each on the wire.
        self.payload.write_text("x" * MESSAGE_BYTES)

    def prepare(self):
        self.server.ensure_started(java("ActiveMqBroker.java", [install.path("activemq")], self.server.dir, self.url))

    def send(self, batch, count):
        url, transaction = self.url, []
        if self.is_async:
            url += f"?jms.useAsyncSend=true&jms.producerWindowSize={WINDOW * (MESSAGE_BYTES + self.MESSAGE_OVERHEAD)}"
        elif batch > 1:
            transaction = ["sessTransacted=true", f"commitAfterXMsgs={batch}"]
        output = self.java_client.run("produce", url, self.destination, "deliveryMode=persistent", "sendType=count",
                                      f"sendCount={count}", f"msgFileName={self.payload}", *transaction)
        return find_number(r"(\d+) msg/s", output)

    def receive(self, count):
        url = f"{self.url}?jms.prefetchPolicy.queuePrefetch={PREFETCH}"
        # Outside a transaction, the broker stores each acknowledgement separately, which is much slower.
        output = self.java_client.run("consume", url, self.destination, "asyncRecv=false", "recvType=count",
                                      f"recvCount={count}", "sessTransacted=true", f"commitAfterXMsgs={WINDOW}")
        return find_number(r"(\d+) msg/s", output)


class Nats(Queue):
    def __init__(self, flushes, server):
        # Each variant uses the kind of batch that is faster for it.
        self.batch_mode = "atomic" if flushes else f"fast --max-outstanding-acks {WINDOW // 50}"
        batches = "one atomic batch" if flushes else f"{WINDOW // 50} fast batches"
        super().__init__(
            "NATS, flushed" if flushes else "NATS",
            server,
            None,
            product="nats",
            version=install.VERSIONS["nats-server"],
            flushes=flushes,
            durability="JetStream file storage, " + ("sync_interval: always" if flushes else "default"),
            client=f"nats bench {install.VERSIONS['natscli']}. Groups of {WINDOW} asynchronous publishes, or {batches} "
            f"of 50 in flight. Ordered consumer that buffers {PREFETCH} messages.",
        )

    def prepare(self):
        sync = ", sync_interval: always" if self.about["flushes"] else ""
        config = self.server.dir / "nats.conf"
        config.write_text(
            f'listen: "127.0.0.1:{self.server.port}"\njetstream {{ store_dir: "{self.server.dir}"{sync} }}\n'
        )
        self.server.ensure_started([install.path("nats-server") / "nats-server", "-c", config])
        if not self.backlog:
            # The stream does not exist before the first run.
            with contextlib.suppress(RunFailed):
                self.nats("stream purge benchstream --force")

    def nats(self, flags):
        return run_client(install.path("natscli") / "nats", "--no-context", "--server", f"127.0.0.1:{self.server.port}",
                          "--timeout", "30s", *flags.split())

    def nats_bench(self, flags, count):
        output = self.nats(f"bench js {flags} --msgs {count} --size {MESSAGE_BYTES} --no-progress")
        return find_number(r"([\d,]+) msgs/sec", output)

    def send(self, batch, count):
        mode = f"async --batch {WINDOW}" if batch == 1 else f"{self.batch_mode} --batch {batch}"
        return self.nats_bench(f"pub {mode} bench --create --maxbytes 2GB", count)

    def receive(self, count):
        return self.nats_bench(f"ordered --batch {PREFETCH}", count)


@contextlib.contextmanager
def contestants():
    """Yields the queue contestants, and stops their servers and clients afterwards."""
    with contextlib.ExitStack() as stack:
        def owned(resource):
            return stack.enter_context(contextlib.closing(resource))

        rabbit = (owned(Server("rabbitmq")), owned(Server("epmd")),
                  owned(JavaClient("RabbitMqClient.java", install.path("perf-test"))))
        active = (owned(Server("activemq")),
                  owned(JavaClient("ActiveMqClient.java", install.path("activemq"), install.path("activemq-perf"))))
        yield [
            RabbitMq("classic", *rabbit),
            RabbitMq("quorum", *rabbit),
            ActiveMq(True, *active),
            ActiveMq(False, *active),
            Nats(False, owned(Server("nats"))),
            Nats(True, owned(Server("nats-flushed"))),
        ]
