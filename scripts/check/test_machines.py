"""Checks loadgen, mirrors and the default layout with brokers on other machines, which are network namespaces.

The data is in memory. Needs writable control groups, FUSE and loop devices. The checks of loadgen's verdict and of the
layout need two idle CPUs.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import threading
import time
import uuid
from pathlib import Path

import pytest
import tools
from brokers import TIMEOUT_S, Broker, Cluster, Failure, controller_list, wait_until
from check import work_folder
from namespaces import CLIENTS, Network, address
from slow_disk import SlowDisk, mount_xfs, serve_cloud_volume
from tools import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.measuring]

BROKER_CPU, LOAD_CPU = sorted(os.sched_getaffinity(0))[:2]
NODES = (1, 2, 3)
SMALL_NODE = {"CORELOG_CORES": str(BROKER_CPU), "CORELOG_MEMORY": "256MiB", "CORELOG_JOURNAL": "64MiB"}
INTERFERENCE = ("other_programs", "stolen_time", "cpu_quota", "slow_replica")
CLOSED_LOOP = "--rate 0 --warmup 1s --duration 4s --max-bytes 0 -s subscriptionsPerTopic=0"
# The broker compresses every batch again, so its CPU is the limit.
COSTLY = f"{CLOSED_LOOP} -s payload=zeros -s compression=lz4 --topic-config compression.type=gzip"
REPLICATED = f"{CLOSED_LOOP} -s batchSize=8KiB -s maxInFlight=2"


def overwrite(path, text):
    """Replaces a bind-mounted file in one write, so that no reader finds it empty."""
    with open(path, "r+b", buffering=0) as file:
        file.write(text.encode().ljust(os.path.getsize(path), b"\n"))


def with_mount(file, target):
    """Returns the words that run a command with `file` in place of `target`."""
    return ["unshare", "--mount", "sh", "-c", f'mount --bind {file} {target} && exec "$@"', "sh"]


class Lab(Cluster):
    """Machines with the names host1, host2 and so on. Works in the current directory."""

    def __init__(self, cleanup):
        super().__init__("corelog", command_log="commands.log")
        self.cleanup = cleanup
        self.network = Network((), cleanup)
        self.ips = {}
        Path("data").mkdir()
        Path("hosts").touch()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4G,mode=700", "data", "data"], check=True)
        subprocess.run(["mount", "--bind", "hosts", "/etc/hosts"], check=True)

    def publish_names(self):
        overwrite("hosts", "127.0.0.1 localhost\n" + "".join(f"{ip} host{it}\n" for it, ip in self.ips.items()))

    def add_machines(self, hosts):
        for host in hosts:
            self.network.add(host, self.cleanup)
            self.ips[host] = address(host)
        self.publish_names()

    def remove_address(self, host):
        self.network.run(host, f"ip address delete {self.ips.pop(host)}/24 dev lan")
        self.publish_names()

    def start_at_new_address(self, node):
        self.ips[node] = address(node + 10)
        self.network.run(node, f"ip address add {self.ips[node]}/24 dev lan")
        self.publish_names()
        self.start(node).wait_until_started()

    def broker(self, node, flags, prefix=()):
        command = [*self.network.prefix(node), *prefix, "corelog", "--insecure", *flags.split()]
        command += ["--set", "group.initial.rebalance.delay.ms=0", "--set", "offsets.topic.num.partitions=3"]
        return Broker(command, f"node-{node}.log", env=os.environ | SMALL_NODE)

    def launch(self, nodes, prefix=(), last_disk="data"):
        self.add_machines(nodes)
        self.cleanup.callback(self.kill_all)
        for node in nodes:
            self.addresses[node] = f"host{node}:9092"
            flags = f"--node-id {node} --listen host{node}:9092 --advertise host{node}:9092"
            flags += f" --data-dir {last_disk if node == nodes[-1] else 'data'}/{node}"
            if len(nodes) > 1:
                flags += " --controllers " + controller_list({it: f"host{it}:9093" for it in nodes})
            self.start(node, self.broker(node, flags, prefix))
        self.wait_until_healthy()

    def launch_alone(self, prefix=()):
        """Starts one broker with its own boot id, so that loadgen takes it for a broker on another kernel."""
        Path("boot_id").write_text(str(uuid.uuid4()))
        self.launch([1], [*with_mount("boot_id", "/proc/sys/kernel/random/boot_id"), *prefix])

    def wait_until_healthy(self):
        for broker in self.nodes.values():
            broker.wait_until_started()
        wait_until("a healthy cluster", lambda: self.run("cluster health"), interval_s=1, ignoring=Failure)

    def spawn(self, name, command):
        return self.cleanup.enter_context(Broker(command, f"{name}.log"))

    def occupy_broker_cpu(self):
        return self.spawn("busy", ["taskset", "-c", BROKER_CPU, "sh", "-c", "while :; do :; done"])

    def load(self, options):
        words = f"run -b host1:9092 --cores {LOAD_CPU} --json report.json --html report.html {options}"
        return self.spawn("loadgen", ["loadgen", *words.split()])

    def verdict(self, options):
        limit = result_of(self.load(options), 0)["limit"]
        print(f"  {limit['resource']}: {limit['evidence']}")
        return limit

    def expect(self, resource, broker, options):
        limit = self.verdict(options)
        assert limit["resource"] == resource and f"broker {broker}" in limit["evidence"].lower()


@pytest.fixture(scope="session")
def packages():
    tools.debian("cc:gcc", "mkfs.ext4:e2fsprogs", "mkfs.xfs:xfsprogs")


@pytest.fixture
def lab(corelog, loadgen, packages, tmp_path, monkeypatch, isolated, cleanup):
    work_folder.enter(tmp_path, monkeypatch, corelog=corelog, loadgen=loadgen)
    return Lab(cleanup)


def result_of(load, status):
    assert load.process.wait(TIMEOUT_S) == status, load.printed()[-2000:]
    return json.loads(Path("report.json").read_text())


def wait_for_progress(load):
    """Waits for three more seconds in which loadgen had acknowledgements and no backlog."""
    seconds = lambda: len(re.findall(r" [1-9]\d* records/s.* in flight \d+$", load.printed(), re.MULTILINE))
    seen = seconds()
    load.wait_until("progress of loadgen", lambda: seconds() >= seen + 3, interval_s=0.5)


def longest_gap_s(result):
    return max((gap["to_s"] - gap["from_s"] for gap in result["gaps"]), default=0)


def finish_unharmed(lab, load):
    load.process.send_signal(signal.SIGINT)
    result = result_of(load, 130)
    assert result["ok"] and result["consumed"]["records"] == result["records"], load.printed()[-2000:]
    assert all(set(it["busy_percent"][-3:]) != {None} for it in result["cluster"]["cores"]), "the heat map ends early"
    wait_until("the deletion of the topic", lambda: "loadgen-" not in lab.run("topic list"), 20, 1)
    print(f"  loadgen verified {result['records']} records, with a longest gap of {longest_gap_s(result):.1f} s")


def test_new_addresses(lab):
    """loadgen, a mirror and the command line pass a rolling restart that changes every IP address.

    Each knows one bootstrap server, and a stopped broker's name does not resolve.
    """
    lab.launch(NODES)
    Path("mirrors").mkdir(0o700)
    Path("mirrors/m.properties").touch(0o600)
    Path("mirrors/m.properties").write_text("bootstrap.servers=host1:9092\n")
    standby = lab.cleanup.enter_context(Cluster("corelog", {1: "127.0.0.1:9092"}, command_log="commands.log"))
    standby.start(1, lab.broker(CLIENTS, "--data-dir data/standby --mirror-dir mirrors")).wait_until_started()
    lab.run("topic create orders -p 3 -r 3")
    standby.run("mirror create m --topics orders")
    reader = lab.spawn("reader", lab.command("topic consume orders --from earliest --follow", [1]))
    load = lab.load("--rate 100 --warmup 0 --duration 1h")
    written = []

    def check_clients():
        for partition in range(3):
            written.append(f"record-{len(written):02}")
            lab.run(f"topic produce orders -p {partition}", input=written[-1])
        is_complete = lambda text: sorted(re.findall(r"record-\d+", text)) == written
        wait_until("the mirror's copy", lambda: is_complete(standby.run("topic consume orders")), 60, 1, Failure)
        reader.wait_until("the records of `topic consume`", lambda: is_complete(reader.printed()), 60)
        wait_for_progress(load)

    check_clients()
    for node in NODES:
        lab.stop(node)
        lab.remove_address(node)
        check_clients()
        lab.start_at_new_address(node)
        lab.wait_until_healthy()
    lab.run("cluster elect")
    check_clients()
    finish_unharmed(lab, load)
    print("  " + standby.run("mirror verify m").strip().replace("\n", " "))


def test_vanished_host(lab):
    """The only broker loses its address without closing a connection, and returns at another one."""
    lab.launch_alone()
    load = lab.load("--rate 100 --warmup 0 --duration 1h")
    wait_for_progress(load)
    lab.remove_address(1)
    lab.kill(1)
    lab.start_at_new_address(1)
    # Every connection to the old address has had its timeout after this.
    time.sleep(35)
    wait_for_progress(load)
    finish_unharmed(lab, load)


def test_stall(lab):
    """A stall until the end of a run is a gap, and its records are unacknowledged."""
    lab.launch_alone()
    load = lab.load("--rate 100 --warmup 0 --duration 10s --timeout 12s --keep-topics")
    load.wait_until("an acknowledgement", lambda: re.search(r"\d s +[1-9]\d* records/s", load.printed()))
    lab.nodes[1].process.send_signal(signal.SIGSTOP)
    result = result_of(load, 1)
    print(f"  a gap of {longest_gap_s(result):.1f} s, {result['records']} of 1000 records acknowledged")
    assert longest_gap_s(result) > 11 and result["seconds"] > 11 and not result["overloaded"]
    assert 0 < result["unacknowledged_records"] == 1000 - result["records"]


def test_benchmark(lab):
    """The commands of the benchmark's page give one report, at a low rate."""
    hosts = range(1, 8)
    lab.add_machines(hosts)
    for host in hosts:
        Path(f"data/host{host}").mkdir()
        Path(f"data/host{host}/net").touch()
        subprocess.run(["mount", "--bind", lab.network.namespaces[host], f"data/host{host}/net"], check=True)
    names, start, run, stop = re.findall(r"```sh\n(.*?)```", (ROOT / "server/docs/benchmarking.md").read_text(), re.S)
    setup = """
        ssh() ( [ $1 != -n ] || shift; cd data/$1; nsenter --net=net sh -c "$2" )
        a=host1 b=host2 c=host3 loaders=(host{4..7}) data=benchmark
        options="--max-bytes 400GB --rate 800 --duration 8s"
    """
    again = "mv report.json first.json\n" + run.replace("million-100", "million-288")
    script = "\n".join([names, setup, start, run, again, stop])
    # The brokers of a failed script end with its process namespace.
    command = ["unshare", "--pid", "--mount-proc", "--kill-child", "bash", "-ec", script]
    with Broker(command, "page.log", env=os.environ | SMALL_NODE) as shell:
        assert shell.process.wait(2 * TIMEOUT_S) == 0, shell.printed()[-2000:]
    for name, partitions in {"first.json": 100, "report.json": 288}.items():
        result = json.loads(Path(name).read_text())
        assert (len(result["ids"]), result["partitions"], result["offered_records_per_s"]) == (4, partitions, 800)
        assert result["ok"] and result["consumed"]["records_with_warmup"] == 8000
        print(f"  {partitions} partitions: {result['limit']['evidence']}")


def cloud_volume(lab, name, **limits):
    """Returns a folder on a new emulated volume."""
    image = Path(f"data/{name}.image").resolve()
    volume = Path(f"data/{name}").resolve()
    volume.mkdir()
    serve_cloud_volume(image, lab.cleanup, size_mib=3072, **limits)
    mount_xfs(image, volume, lab.cleanup)
    return volume


def test_split_sweep(lab):
    """Two machines find the rate that one finds, on a disk that is the limit."""
    lab.launch([1], last_disk=cloud_volume(lab, "volume", latency_us=1000, iops=3000, mb_per_s=40))
    lab.add_machines([2, 3])

    def sweep(host, options):
        words = f"loadgen sweep throughput -b host1:9092 -r 8k --precise --cores {LOAD_CPU} --json {host}.json"
        return lab.spawn(f"sweep-{host}", [*lab.network.prefix(host), *f"{words} {options}".split()])

    def sustained(host, load):
        assert load.process.wait(3 * TIMEOUT_S) == 0, load.printed()[-2000:]
        result = json.loads(Path(f"{host}.json").read_text())
        assert result["limit"]["resource"] == "disk", result["limit"]
        return max(step["run"]["offered_records_per_s"] for step in result["steps"] if step["sustained"])

    clients = "-s producersPerTopic=4 -s consumerPerSubscription=4"
    alone = sustained(2, sweep(2, clients))
    split = f"{clients} --split 2 --start-at {int(time.time()) + 5}"
    together = [sustained(host, load) for host, load in [(it, sweep(it, split)) for it in (2, 3)]]
    print(f"  {alone} records/s alone, and {together} together")
    assert together[0] == together[1] and abs(together[0] / alone - 1) <= 0.15


@pytest.mark.manual
@pytest.mark.parametrize(("latency_us", "failures"), [(1000, range(2)), (2000, [10])])
def test_gate(lab, latency_us, failures):
    """The README's gate passes an equal broker, and fails one whose disk has twice the latency."""
    lab.add_machines([1, 2])
    for node, us in {1: 1000, 2: latency_us}.items():
        volume = cloud_volume(lab, f"volume-{node}", latency_us=us, iops=3000, mb_per_s=125)
        flags = f"--listen host{node}:9092 --advertise host{node}:9092 --data-dir {volume}/node"
        lab.cleanup.enter_context(lab.broker(node, flags)).wait_until_started()
    script = re.search(r"```sh\n(mkdir base new.*?)```", (ROOT / "loadgen/README.md").read_text(), re.S)[1]
    statuses = []
    for _ in range(10):
        done = subprocess.run(["bash", "-c", f"rm -rf base new; base=host1:9092 new=host2:9092\n{script}"],
                              capture_output=True, text=True, timeout=2 * TIMEOUT_S)
        print(" ", *done.stdout.splitlines()[-2:], sep="  ", flush=True)
        statuses.append(done.returncode)
    assert set(statuses) <= {0, 3} and statuses.count(3) in failures, statuses


def test_healthy(lab):
    lab.launch_alone()
    assert lab.verdict(COSTLY)["resource"] not in INTERFERENCE


def test_healthy_cluster(lab):
    lab.launch(NODES)
    assert lab.verdict(REPLICATED)["resource"] not in INTERFERENCE


def test_other_programs(lab):
    lab.launch_alone()
    lab.occupy_broker_cpu()
    lab.expect("other_programs", 1, COSTLY)
    assert f"other programs on CPU {BROKER_CPU}" in Path("report.html").read_text()


def test_stolen_time(lab):
    """A process takes the CPU, and the broker's /proc/stat shows that time as stolen."""
    Path("stat").write_text(Path("/proc/stat").read_text())
    lab.launch_alone(with_mount("stat", "/proc/stat"))
    hypervisor = lab.occupy_broker_cpu()
    stopping = threading.Event()

    def rewrite():
        while not stopping.wait(0.02):
            rows = {it[0]: it for it in map(str.split, Path("/proc/stat").read_text().splitlines())}
            row = rows[f"cpu{BROKER_CPU}"]
            ticks = round(hypervisor.cpu() * 100)
            row[1] = str(int(row[1]) - ticks)
            row[8] = str(int(row[8]) + ticks)
            overwrite("stat", "\n".join(map(" ".join, rows.values())))

    thread = threading.Thread(target=rewrite)
    thread.start()
    lab.cleanup.callback(thread.join)
    lab.cleanup.callback(stopping.set)
    lab.expect("stolen_time", 1, COSTLY)


def control_group(lab, cpus):
    """Creates a control group with a quota of `cpus`, and returns its list of processes."""
    is_v1 = Path("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists()
    group = Path("/sys/fs/cgroup", "cpu" if is_v1 else "", f"corelog-{uuid.uuid4()}")
    group.mkdir()
    lab.cleanup.callback(wait_until, "an empty control group", lambda: not group.rmdir(), ignoring=OSError)
    (group / ("cpu.cfs_quota_us" if is_v1 else "cpu.max")).write_text(str(round(cpus * 100_000)))
    # With the highest weight, other programs cannot keep the broker below its quota.
    (group / ("cpu.shares" if is_v1 else "cpu.weight")).write_text("262144" if is_v1 else "10000")
    return group / "cgroup.procs"


def test_cpu_quota(lab):
    processes = control_group(lab, 0.2)
    lab.launch_alone()
    processes.write_text(str(lab.nodes[1].process.pid))
    lab.expect("cpu_quota", 1, COSTLY)


def total_rate(prefixes):
    """Saturates a broker with default CPU flags under each command prefix. Returns the sum of their records/s."""
    with contextlib.ExitStack() as running:
        ports = range(9100, 9100 + len(prefixes))
        for port, prefix in zip(ports, prefixes, strict=True):
            flags = f"--listen 127.0.0.1:{port} --http off --data-dir data/{port} --memory 256MiB --journal 64MiB"
            running.callback(shutil.rmtree, f"data/{port}")
            running.enter_context(Broker([*prefix, "corelog", *flags.split()], f"node-{port}.log")).wait_until_started()
        loads = []
        for port in ports:
            words = f"run -b 127.0.0.1:{port} --json {port}.json {COSTLY}"
            loads.append(running.enter_context(Broker(["loadgen", *words.split()], f"loadgen-{port}.log")))
        for load in loads:
            assert load.process.wait(TIMEOUT_S) == 0, load.printed()[-2000:]
        return sum(json.loads(Path(f"{port}.json").read_text())["records_per_s"] for port in ports)


def test_two_quotas(lab):
    """Two brokers with a quota of one CPU each reach 0.9 of the rate that they have with a CPU each."""
    quotas = [["sh", "-c", f'echo $$ >{control_group(lab, 1)} && exec "$@"', "sh"] for _ in range(2)]
    own_cpus = [["taskset", "-c", cpu] for cpu in (BROKER_CPU, LOAD_CPU)]
    ratios = sorted(total_rate(quotas) / total_rate(own_cpus) for _ in range(3))
    print("  rate under quotas, as a share of that with a CPU each: " + ", ".join(f"{it:.2f}" for it in ratios))
    assert ratios[1] >= 0.9


def test_slow_link(lab):
    lab.launch(NODES)
    with lab.network.narrow_downlink(3, 4):
        lab.expect("slow_replica", 3, REPLICATED)


def test_slow_disk(lab):
    disk = SlowDisk(Path("data/disk").resolve(), 2048, lab.cleanup)
    lab.launch(NODES, last_disk=disk.path)
    with disk.slowed(flush_ms=20):
        lab.expect("slow_replica", 3, REPLICATED)


@contextlib.contextmanager
def default_broker(cpus, data):
    """Runs a broker that sees `cpus` CPUs and has no flag for its layout. Yields it with its number of shards."""
    library = Path("many-cpus.so").resolve()
    if not library.exists():
        source = ROOT / "scripts/check/many-cpus.c"
        subprocess.run(["cc", "-std=c23", "-shared", "-fPIC", source, "-o", library], check=True)
    environment = os.environ | {"LD_PRELOAD": str(library), "CPUS": str(cpus)}
    with Broker(["corelog", "--data-dir", data], "node.log", env=environment) as broker:
        broker.wait_until_started()
        yield broker, int(re.search(r"listening on .* (\d+) shards", broker.printed())[1])


def test_iops_limit(lab):
    """On a cloud volume, 32 emulated CPUs add little latency. The volume and the load are slowed ten times."""
    volume = cloud_volume(lab, "volume", latency_us=10_000, iops=300, mb_per_s=12)
    medians = {}
    shards = {}
    for cpus in (2, 32):
        with default_broker(cpus, volume / str(cpus)) as (_, shards[cpus]):
            load = lab.spawn("loadgen", ["loadgen", *"run keyed --rate 5k --duration 20s --json report.json".split()])
            medians[cpus] = result_of(load, 0)["latency"]["p50_ms"]
        print(f"  {cpus} CPUs: {shards[cpus]} shards, a median of {medians[cpus]:.1f} ms")
    assert medians[32] <= 1.5 * medians[2]
    with default_broker(32, volume / "32") as (broker, shards_after_kill):
        assert shards_after_kill == shards[32] and "measured the disk" not in broker.printed(), broker.printed()


def test_no_iops_limit(lab):
    """Ten new nodes with 32 emulated CPUs on the disk of tmp_path keep every shard."""
    for _ in range(10):
        with default_broker(32, "node") as (broker, _):
            print("  " + re.search(r"measured the disk.*", broker.printed())[0])
            assert "network core" not in broker.printed()
        shutil.rmtree("node")
