"""The servers of the soak: three nodes, the node that mirrors them, and the S3 server."""

import http.client
import os
import secrets
import ssl
import subprocess
import urllib.request

from brokers import TIMEOUT_S, Broker, Cluster, Failure, controller_list, wait_until
from chaos.soak.network import CLUSTER_PORT, HTTP_PORT, MIRROR, NODES, bootstrap, http_url
from namespaces import CLIENTS, WITH_PARENT, Network, address
from slow_disk import SlowDisk
from slow_nodes import slow_nodes

MEMORY_MIB = 256
SLOW_DISK_MIB = 4096
S3_PORT = 9000
MIRROR_NAME = "source"
SETTINGS = [
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users=User:CN=admin",
    "auto.create.topics.enable=false",
    "group.initial.rebalance.delay.ms=100",
    # Each fault can cost a record one delivery attempt.
    "group.share.delivery.count.limit=10",
    # Each new coordinator restarts the session of a member that has failed to leave. The session must end between two
    # faults, or that member could keep its partitions for many minutes.
    *(f"group.{kind}.{bound}session.timeout.ms=20000" for kind in ("consumer", "share") for bound in ("min.", "")),
    # Short intervals and small segments make all maintenance run many times.
    "log.retention.check.interval.ms=5000",
    "log.cleaner.backoff.ms=5000",
    "remote.log.manager.task.interval.ms=2000",
    "leader.imbalance.check.interval.seconds=10",
    *(
        f"{topic}.{setting}"
        for topic in ("offsets.topic", "transaction.state.log", "share.coordinator.state.topic")
        for setting in ("num.partitions=6", "segment.bytes=1048576")
    ),
]


class Process(Broker):
    """A server or client for which any exit that the soak has not requested is a failure."""

    should_run = False

    def start(self):
        super().start()
        self.should_run = True
        return self

    def check(self):
        if self.should_run and self.ended():
            raise Failure(f"{self.log.stem} has exited with {self.ending()}")

    def crash(self):
        self.check()
        self.should_run = False
        self.kill()

    def shut_down(self):
        self.should_run = False
        if self.stop() != 0:
            raise Failure(f"{self.log.stem} did not shut down cleanly: {self.ending()}")


class SoakCluster(Cluster):
    """Starts the servers. `cleanup` is an ExitStack that kills them. The `corelog` commands run as the super user."""

    def __init__(self, binary, work, options, cleanup):
        super().__init__(
            binary,
            {node: bootstrap([node]) for node in (*NODES, MIRROR)},
            client_flags=["--command-config=tls/client-admin.properties"],
            command_log=work / "logs/commands.log",
            timeout=2 * TIMEOUT_S,
            cwd=work,
        )
        self.work = work
        self.cleanup = cleanup
        self.network = Network((*NODES, MIRROR), cleanup)
        self.disk_node = options.disk_node
        self.disk = SlowDisk(work / "data/slow-disk", round(SLOW_DISK_MIB * max(1, options.load)), cleanup)
        self.processes = []
        self.secret = secrets.token_hex(16)
        self.write_credentials()
        self.tls = ssl.create_default_context(cafile=work / "tls/ca.pem")
        self.store = self.start_store()
        self.nodes = {node: self.start_node(node) for node in self.addresses}
        self.wait_until_healthy()

    def write_credentials(self):
        command = [self.binary, "cert", self.work / "tls", *(f"--node={address(it)}" for it in (*NODES, MIRROR))]
        command += [f"--client={user}" for user in ("admin", "app", "mirror", "monitor")]
        subprocess.run(command, check=True, capture_output=True)
        (self.work / "tls/metrics.token").write_text(self.secret)
        (self.work / "mirrors").mkdir()
        (self.work / f"mirrors/{MIRROR_NAME}.properties").write_text(self.properties("mirror"))

    def properties(self, user):
        """Returns the settings of a Java client."""
        return (self.work / f"tls/client-{user}.properties").read_text() + f"\nbootstrap.servers={bootstrap()}\n"

    def start_process(self, name, command, **variables):
        command = [*WITH_PARENT, *command]
        process = Process(command, self.work / f"logs/{name}.log", env=os.environ | variables, cwd=self.work)
        self.processes.append(self.cleanup.enter_context(process))
        return process

    def start_store(self):
        (self.data("store") / "bucket").mkdir(parents=True)
        command = ["minio", "server", self.data("store"), "--address", f":{S3_PORT}"]
        login = {"MINIO_ROOT_USER": "corelog", "MINIO_ROOT_PASSWORD": self.secret}
        store = self.start_process("store", command, MINIO_UPDATE="off", MINIO_BROWSER="off", MINIO_CI_CD="on", **login)
        store.wait_until_listening(S3_PORT)
        return store

    def start_node(self, node):
        command = [*self.network.prefix(node), self.binary, "--node-id", node, "--data-dir", self.data(node)]
        command += [f"--listen=SSL://{bootstrap([node])}", f"--http={address(node)}:{HTTP_PORT}"]
        command += [f"--tls-cert=tls/node-{address(node)}.pem", "--tls-ca=tls/ca.pem"]
        command += ["--metrics-auth=tls/metrics.token", f"--audit-log=logs/audit-{node}.json"]
        command += [f"--memory={MEMORY_MIB}MiB", "--journal=64MiB", "--shards=2"]
        command += [f"--set={setting}" for setting in SETTINGS]
        if node == MIRROR:
            command += ["--mirror-dir=mirrors"]
        else:
            command += ["--controllers", controller_list({it: f"{address(it)}:{CLUSTER_PORT}" for it in NODES})]
            command += ["--set=default.replication.factor=3", "--remote-store=s3://bucket/soak"]
            # Uploads are not read back, so the downloaded bytes are evidence of consumers that read from the store.
            command += [f"--remote-endpoint=http://{address(CLIENTS)}:{S3_PORT}", "--remote-verify=false"]
        login = {"AWS_ACCESS_KEY_ID": "corelog", "AWS_SECRET_ACCESS_KEY": self.secret}
        return self.start_process(f"node-{node}", command, **login)

    def data(self, server):
        return (self.disk.path if server == self.disk_node else self.work / "data") / str(server)

    def entry_nodes(self):
        return NODES

    def check_running(self):
        """Checks the S3 server and the clients too."""
        for process in self.processes:
            process.check()

    def wait_for_success(self, words, through=None):
        def succeeds():
            self.check_running()
            return self.attempt(words, through).returncode == 0

        wait_until(f"the success of `corelog {words}`", succeeds, interval_s=1)

    def get(self, node, path):
        """Returns a page of a node's HTTP port, or None if the node gives an error or no prompt response."""
        request = urllib.request.Request(http_url(node) + path, headers={"Authorization": f"Bearer {self.secret}"})
        try:
            with urllib.request.urlopen(request, timeout=4, context=self.tls) as response:
                return response.read().decode()
        except (OSError, http.client.HTTPException):
            return None

    def slow_nodes(self, through=None):
        return slow_nodes(self.attempt("explain --json", through).stdout)

    def is_healthy(self):
        self.check_running()
        are_in_sync = all(self.get(node, "/ready?in-sync=1") is not None for node in self.nodes)
        return are_in_sync and self.attempt("cluster status").returncode == 0

    def wait_until_healthy(self):
        wait_until("a healthy cluster", self.is_healthy, interval_s=0.5)
