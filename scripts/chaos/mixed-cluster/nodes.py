"""The clusters and the buckets of mixed-cluster.sh."""

import base64
import collections
import contextlib
import json
import os
import shutil
import signal
import time
from http.client import HTTPConnection

from brokers import TIMEOUT_S, UNHEALTHY, Broker, Cluster, Failure, controller_list, free_port, wait_until

BINARIES = {"old": os.environ["BROKER_0_3_0"], "new": os.environ["BROKER"]}
# The highest corelog.version of each release.
LEVELS = {"old": 3, "new": 4}
PASSWORD = "secret-of-the-upgrade"
# Each topic has this many partitions, so that each node leads one.
PARTITIONS = 3
SMALL_NODE = "--memory 512MiB --journal 64MiB --shards 2"
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
SETTINGS = [
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users=User:admin",
    "auto.create.topics.enable=false",
    "group.initial.rebalance.delay.ms=0",
    f"num.partitions={PARTITIONS}",
    f"offsets.topic.num.partitions={PARTITIONS}",
    f"transaction.state.log.num.partitions={PARTITIONS}",
    "log.cleaner.backoff.ms=1000",
    "log.retention.check.interval.ms=1000",
    "remote.log.manager.task.interval.ms=1000",
    "remote.backup.interval.ms=8000",
]
BEGAN = time.monotonic()


def say(text):
    print(f"{time.monotonic() - BEGAN:4.0f} s  {text}")


def require(condition, message):
    if not condition:
        raise Failure(message)


def same(description, actual, expected):
    require(actual == expected, f"{description}: found {actual!r:.500}, expected {expected!r:.500}")


class Bucket(Broker):
    """A MinIO server with one bucket."""

    def __init__(self, folder):
        self.folder = folder
        self.port = free_port()
        (folder / "bucket").mkdir(parents=True, exist_ok=True)
        variables = {"MINIO_ROOT_USER": "corelog", "MINIO_ROOT_PASSWORD": PASSWORD}
        variables |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CI_CD": "on"}
        command = ["minio", "server", folder, "--address", f"127.0.0.1:{self.port}"]
        super().__init__(command, folder.with_suffix(".log"), env=ENVIRONMENT | variables, start_new_session=True)

    def copy(self, name):
        """Returns a stopped server with the objects that would remain if the cluster were lost now."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)
        folder = shutil.copytree(self.folder, self.folder.with_name(name))
        self.process.send_signal(signal.SIGCONT)
        return Bucket(folder)


class Nodes(Cluster):
    """A cluster with SCRAM and ACLs, which a `with` block starts. `releases` has "old" or "new" for each node."""

    def __init__(self, folder, release, size=3, bucket=None):
        self.folder = folder
        self.bucket = bucket
        self.releases = dict.fromkeys(range(1, size + 1), release)
        self.http_ports = {node: free_port() for node in self.releases}
        self.properties = folder / "admin.properties"
        addresses = {node: f"127.0.0.1:{free_port()}" for node in self.releases}
        login = ["--command-config", self.properties]
        super().__init__(BINARIES[release], addresses, client_flags=login, command_log=folder / "commands.log")
        (folder / "mirrors").mkdir(parents=True)
        (folder / "users").write_text(f"admin={PASSWORD}\n")
        (folder / "secret").write_text(2 * PASSWORD)
        self.properties.write_text(
            f"bootstrap.servers={self.bootstrap()}\nsecurity.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n"
            f'sasl.jaas.config=ScramLoginModule required username="admin" password="{PASSWORD}";\n'
        )
        settings = [*SETTINGS, f"default.replication.factor={size}", f"min.insync.replicas={size // 2 + 1}"]
        common = [*SMALL_NODE.split(), *(f"--set={setting}" for setting in settings)]
        common += ["--scram-users", folder / "users", "--mirror-dir", folder / "mirrors", "--audit-log=off"]
        if size > 1:
            controllers = controller_list({node: f"127.0.0.1:{free_port()}" for node in addresses})
            common += ["--controllers", controllers, "--cluster-secret", folder / "secret"]
        variables = {}
        if bucket:
            common += ["--remote-store=s3://bucket/some/prefix", f"--remote-endpoint=http://127.0.0.1:{bucket.port}"]
            variables |= {"AWS_ACCESS_KEY_ID": "corelog", "AWS_SECRET_ACCESS_KEY": PASSWORD}
        for node, address in addresses.items():
            command = [self.binary, "--node-id", node, "--data-dir", folder / str(node), *common]
            command += [f"--listen=SASL_PLAINTEXT://{address}", f"--http=127.0.0.1:{self.http_ports[node]}"]
            # Linux divides the CPU among sessions, so the clients cannot starve a node that has its own.
            options = {"env": ENVIRONMENT | variables, "start_new_session": True}
            self.nodes[node] = Broker(command, folder / f"node-{node}.log", **options)

    def __enter__(self):
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.kill_all)
            if self.bucket:
                self.bucket.wait_until_listening(self.bucket.port)
            for node in self.nodes:
                self.start(node)
            for node in self.nodes:
                self.wait_until_in_sync(node)
            self.wait_until_healthy()
            on_failure.pop_all()
        return self

    def client(self, user="app", **more):
        """Returns the settings of a librdkafka client. An underscore in a name stands for a dot."""
        # The clients would log every lost connection.
        settings = {"bootstrap.servers": self.bootstrap(), "log_level": 0, "reconnect.backoff.max.ms": 1000}
        settings |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        settings |= {"sasl.username": user, "sasl.password": PASSWORD}
        return settings | {name.replace("_", "."): value for name, value in more.items()}

    def add_user(self, name):
        self.run(f"user set {name} --mechanism SCRAM-SHA-256 --password-file -", input=PASSWORD)

    def create(self, topic, *configs):
        self.run(" --config ".join([f"topic create {topic}", *configs]))

    def query(self, words):
        return json.loads(self.run(f"{words} --json", statuses=(0, UNHEALTHY)))

    def http(self, node, path, body=None, user="admin"):
        """Sends a GET, or a POST of `body`. Returns the status and the text of the response."""
        login = base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
        with contextlib.closing(HTTPConnection("127.0.0.1", self.http_ports[node], timeout=TIMEOUT_S)) as connection:
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def fetch(self, node, path, body=None, user="admin"):
        """Like `http`, but requires success, and returns only the text."""
        # Confluent's clients also repeat a request after this status.
        for _ in range(3):
            status, text = self.http(node, path, body, user)
            if status != 503:
                break
            say(f"  node {node} has answered {path} with 503: {text}")
        require(status == 200, f"{path} on node {node} has the status {status}: {text}")
        return text

    def metrics(self, node):
        lines = [line.rpartition(" ") for line in self.fetch(node, "/metrics").splitlines() if line[:1].isalpha()]
        return collections.Counter({name: float(value) for name, _, value in lines})

    def controller(self):
        return wait_until("a controller", lambda: self.query("cluster status")["controller"], interval_s=1)

    def shards(self, node):
        threads = f"/proc/{self.nodes[node].process.pid}/task"
        names = set()
        for thread in os.listdir(threads):
            with contextlib.suppress(OSError), open(f"{threads}/{thread}/comm") as name:
                names.add(name.read())
        return sum(name.startswith("shard-") for name in names)

    def wait_until_healthy(self):
        wait_until("a healthy cluster", lambda: self.run("cluster status"), interval_s=1, ignoring=Failure)

    def wait_until_in_sync(self, node):
        self.nodes[node].wait_until_started()
        is_in_sync = lambda: self.http(node, "/ready?in-sync=1")[0] == 200
        self.nodes[node].wait_until(f"node {node} to be in sync", is_in_sync, interval_s=0.3)

    def launch(self, node, release):
        self.releases[node] = release
        self.nodes[node].command[0] = BINARIES[release]
        return self.start(node)

    def restart(self, node, release=None, kill=False):
        """Restarts a node, by default with its release, and waits only as long as the guide says."""
        before = self.releases[node]
        shards = self.shards(node)
        if kill:
            self.kill(node)
        else:
            self.stop(node)
            same(f"the exit status of node {node}", self.nodes[node].process.returncode, 0)
        # The node must have records to catch up on.
        time.sleep(1)
        self.launch(node, release or before)
        self.wait_until_in_sync(node)
        same(f"the shards of node {node}", self.shards(node), shards)
        say(f"  node {node}: {before}, {'killed' if kill else 'stopped'}, {self.releases[node]}")

    def move_controller_to(self, release):
        for _ in range(20):
            if self.releases[controller := self.controller()] == release:
                return
            self.restart(controller)
        raise Failure(f"no node of the {release} release has become the controller")
