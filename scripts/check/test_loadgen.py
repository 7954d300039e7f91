"""Checks loadgen against real brokers. With --kafka, those that take `address` use Apache Kafka.

The manual checks need a quiet machine and release builds; run them after a change to loadgen's measurements or
verdicts. To keep the results, pages and screenshots, add `--basetemp NEW_FOLDER -o tmp_path_retention_policy=all`.

    SLOW_DISK  a directory on a throttled disk, which adds the disk to the limits that `verdicts` stages
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import pytest
import tools
import wire
from brokers import TIMEOUT_S, Broker, free_port, wait_until
from check import work_folder
from kafka_server import java, kafka_command
from local_cluster import AUTHORIZER, LocalCluster

pytestmark = pytest.mark.measuring
NO_REBALANCE_DELAY = "group.initial.rebalance.delay.ms=0"
PROMPT_RETENTION = ["log.retention.check.interval.ms=1000", "log.segment.delete.delay.ms=0",
                    "log.initial.task.delay.ms=0"]
# Without the jitter, thousands of partitions would roll in the same second, and a run could end during that pause.
RETENTION = {"throughput": [f"segment.bytes={1 << 27}", f"retention.bytes={1 << 28}"],
             "many-partitions": ["segment.ms=30000", "segment.jitter.ms=25000", f"retention.bytes={1 << 20}"]}
BRIEF = "--rate 1000 --duration 1s"
ONE_CORE = f"--cores {min(os.sched_getaffinity(0))} --memory 512MiB --set {NO_REBALANCE_DELAY}"
# The first of the 30 ports that scripts/cluster.sh needs.
CLUSTER_PORT = 32120


@pytest.fixture(autouse=True)
def work_in_tmp_path(corelog, loadgen, tmp_path, monkeypatch):
    work_folder.enter(tmp_path, monkeypatch, corelog=corelog, loadgen=loadgen)


def execute(*words, check=True, **options):
    done = subprocess.run(words, capture_output=True, text=True, timeout=TIMEOUT_S, **options)
    assert not check or done.returncode == 0, f"{words} failed:\n{done.stdout}{done.stderr}"
    return done


@contextlib.contextmanager
def process(words, **options):
    with subprocess.Popen(words, text=True, **options) as child:
        try:
            yield child
        finally:
            child.kill()


@contextlib.contextmanager
def running_node(flags, parent=".", **options):
    """Yields a ready node with a new data directory below `parent`."""
    with tempfile.TemporaryDirectory(dir=parent) as folder:
        cluster = LocalCluster("corelog", Path(folder).resolve(), flags, **options)
        cluster.nodes[0].log = Path("node.log").resolve()
        with cluster:
            yield cluster.nodes[0]


@contextlib.contextmanager
def tuned_broker(flags, parent="."):
    """Runs a broker with `flags`, and yields its address."""
    with running_node(f"--memory 1GiB --set {NO_REBALANCE_DELAY} {flags}", parent) as node:
        yield node.address


def metadata(address):
    with contextlib.closing(wire.Client(int(address.split(":")[1]))) as client:
        return client.request("Metadata", 1, {"Topics": None})


@pytest.fixture
def address(pytestconfig, cleanup):
    """The address of a new Corelog or Kafka."""
    if not pytestconfig.option.kafka:
        return cleanup.enter_context(running_node(" --set ".join([ONE_CORE, *PROMPT_RETENTION]))).address
    port = free_port()
    address = f"127.0.0.1:{port}"
    settings = ["offsets.topic.num.partitions=4", "transaction.state.log.num.partitions=4", NO_REBALANCE_DELAY,
                *PROMPT_RETENTION]
    kafka = cleanup.enter_context(Broker(kafka_command(Path("kafka").resolve(), port, settings), "kafka.log"))
    kafka.wait_until("an active broker", lambda: metadata(address)["Brokers"], ignoring=OSError)
    return address


def loadgen_command(name, words, address):
    Path(f"{name}.json").unlink(missing_ok=True)
    reports = ["--json", f"{name}.json", "--html", f"{name}.html"]
    return ["loadgen", *words.split(), "-b", address, "--timeout", "2m", *reports]


def verified_result(name, status, output):
    """Checks that a run or sweep read back all its records. The only accepted failure is a machine that is too slow."""
    assert Path(f"{name}.html").exists() and Path(f"{name}.json").exists(), output
    result = json.loads(Path(f"{name}.json").read_text())
    assert (status == 0) == result["ok"] and "A step failed" not in output, output
    for run in [step["run"] for step in result.get("steps", [])] or [result]:
        assert run["failures"]["count"] == int(run["overloaded"]), output
        expected = run["records_with_warmup"] * run["settings"]["subscriptionsPerTopic"]
        assert run["records_with_warmup"] > 0, output
        assert not expected or run["consumed"]["records_with_warmup"] == expected, output
    print(f"  {name}: {'ok' if result['ok'] else 'verified, but too slow for its rate'}")
    return result


def run_verified(name, words, address):
    done = execute(*loadgen_command(name, words, address), check=False)
    return verified_result(name, done.returncode, done.stdout + done.stderr)


@pytest.mark.ci
def test_workloads(address):
    """Every built-in workload runs briefly, is verified, and leaves no topic behind."""
    options = {"max-rate": f"{BRIEF} --max-bytes 400kB", "throughput": "--warmup 0 --max-bytes 20MB"}
    one_broker = f"{BRIEF} --replication-factor 1 --topic-config min.insync.replicas=1"
    options |= {"million-100": one_broker, "million-288": one_broker}
    names = [line.split()[0] for line in execute("loadgen", "list").stdout.splitlines()]
    results = {name: run_verified(name, f"run {name} {options.get(name, BRIEF)}", address) for name in names}
    assert results["transactions"]["transactions"] > 0 and results["catch-up"]["catch_up"]
    assert results["simple"]["broker_cpu"], "the broker's process was not found"
    wait_until("the topics are deleted", lambda: all(topic["IsInternal"] for topic in metadata(address)["Topics"]))


@pytest.mark.ci
def test_space():
    """A volume above --max-disk is refused, and a closed loop ends before it."""
    with tuned_broker("--shards 1 --journal 32MiB --max-disk 128MiB") as address:
        refusal = execute("loadgen", "run", "--rate", "20k", "--duration", "1m", "-b", address, check=False).stderr
        assert "below --max-disk" in refusal and "Bound the run with --max-bytes" in refusal, refusal
        result = run_verified("bounded", "run --rate 0 --duration 10m", address)
        assert 10e6 < result["records_with_warmup"] * 1024 < 100e6, result["records_with_warmup"]
        assert result["broker_flags"]["--max-disk"] == "128MiB", result["broker_flags"]


@pytest.mark.ci
def test_security():
    """TLS with each SASL mechanism, a wrong password, and client certificates."""
    tls = f"127.0.0.1:{free_port()}"
    execute("corelog", "cert", "certs", "--node", "127.0.0.1", "--client", "app")
    password = os.urandom(16).hex()
    settings = ("sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512\n"
                "listener.name.sasl_ssl.plain.sasl.jaas.config="
                f'org.apache.kafka.common.security.plain.PlainLoginModule required user_app="{password}";')
    files = {"users": f"app={password}", "right": password, "wrong": "guess", "sasl.properties": settings}
    for name, text in files.items():
        Path(name).touch(0o600)
        Path(name).write_text(text + "\n")
    flags = (f"{ONE_CORE} --listen SSL://{tls} --tls-cert certs/node-127.0.0.1.pem "
             "--tls-ca certs/ca.pem --scram-users users --config sasl.properties")
    run = "run --rate 0 --warmup 0 --max-bytes 1MB --tls-ca certs/ca.pem"

    def assert_rejected(words, message, address):
        done = execute(*loadgen_command("rejected", words, address), check=False)
        assert done.returncode == 1 and done.stderr.count("\n") == 1 and message in done.stderr, done

    with running_node(flags, protocol="SASL_SSL") as node:
        sasl = node.address
        run_verified(
            "command-config",
            "run --rate 0 --warmup 0 --max-bytes 1MB --command-config certs/client-app.properties",
            tls,
        )
        assert_rejected(run, "--tls-cert", tls)
        run_verified("client-certificate", f"{run} --tls-cert certs/client-app.pem", tls)
        for mechanism in ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"):
            login = f"{run} --user app --sasl-mechanism {mechanism} --password-file"
            run_verified(mechanism, f"{login} right", sasl)
            assert_rejected(f"{login} wrong", "check the user name and password", sasl)
        assert_rejected(run, "--user", sasl)
        assert_rejected("run", "--tls-ca", sasl)


@pytest.mark.ci
def test_failover():
    """Plain and transactional runs survive the kill of a leader, and show the gap."""
    with contextlib.ExitStack() as stack:
        environment = {**os.environ, "CLUSTER_DIR": stack.enter_context(tempfile.TemporaryDirectory()),
                       "CLUSTER_PORT": str(CLUSTER_PORT), "CLUSTER_FLAGS": ONE_CORE}
        cluster = lambda *words: execute(tools.ROOT / "scripts/cluster.sh", *words, env=environment).stdout.strip()
        stack.callback(cluster, "wipe")
        cluster("start", "3")
        # The runs last until they are interrupted, so that the kill falls within them at any speed.
        runs = {}
        for workload in ("simple", "transactions"):
            name = f"failover-{workload}"
            words = f"run {workload} --rate 500 --warmup 0 --duration 10m --ignore-free-space"
            log = stack.enter_context(open(f"{name}.log", "w"))
            command = loadgen_command(name, words, cluster("bootstrap"))
            runs[name] = stack.enter_context(process(command, stdout=log, stderr=log))

        def progress(name):
            output = Path(f"{name}.log").read_text()
            assert runs[name].poll() is None, output
            return re.findall(r"^ *\d+ s +(\d+) records/s.*?(?:behind (\d+) ms)?$", output, re.MULTILINE)

        def wait_until_healthy():
            """Waits for the third new progress line or a later one, with no record from before the call unsent."""
            for name, seen in [(name, len(progress(name))) for name in runs]:
                is_healthy = lambda: any(int(rate) > 0 and int(behind or 0) < 300 * (index + 1)
                                         for index, (rate, behind) in enumerate(progress(name)[seen + 2:]))
                wait_until(f"{name} keeps up", is_healthy)

        wait_until_healthy()
        # Every node leads some partitions. The pause ensures that requests are in flight when the node dies.
        cluster("pause", "0")
        time.sleep(1)
        cluster("kill", "0")
        wait_until_healthy()
        for name, run in runs.items():
            run.send_signal(signal.SIGINT)
            status = run.wait(TIMEOUT_S)
            result = verified_result(name, 0 if status == 130 else status, Path(f"{name}.log").read_text())
            gaps = [round(gap["to_s"] - gap["from_s"], 2) for gap in result["gaps"]]
            print(f"    gaps of {gaps} s, {result['retried_batches']} retries")
            assert gaps and "</i>gap<" in Path(f"{name}.html").read_text()
            assert result["latency"]["max_ms"] > 500


def open_page(name):
    """Returns a page's DOM and console messages. No host name resolves."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        done = execute("chromium", "--headless", "--no-sandbox", "--disable-gpu", f"--user-data-dir={profile}",
                       "--disable-background-networking", "--host-resolver-rules=MAP * ~NOTFOUND", "--no-proxy-server",
                       "--enable-logging=stderr", "--hide-scrollbars", "--window-size=1280,2300",
                       f"--screenshot={name}.png", "--dump-dom", Path(f"{name}.html").resolve().as_uri())
    return done.stdout, [line for line in done.stderr.splitlines() if ":CONSOLE" in line]


@pytest.mark.ci
def test_pages(address, pytestconfig):
    """The pages of a run, a sweep and a comparison open in Chromium, offline and without console messages."""
    tools.debian("chromium:chromium")
    run_verified("run", "run --rate 1000 --duration 2s", address)
    run_verified("lz4", "run --rate 1000 --duration 2s --set compression=lz4 --set linger=5ms", address)
    run_verified("sweep", f"sweep {BRIEF} --max-rate 4000", address)
    execute("loadgen", "compare", "run.json", "lz4.json", "--html", "compare.html")
    execute("loadgen", "compare", "sweep.json", "sweep.json", "--html", "compare-sweeps.html")
    # A machine that is too slow for the rate gets no charts of latency.
    has_latency = "Latency is not compared" not in Path("compare.html").read_text()
    for name, charts in {"run": 5, "sweep": 4, "compare": 6 if has_latency else 3}.items():
        dom, messages = open_page(name)
        assert not messages, messages
        assert dom.count('<svg class="chart"') == charts and "NaN" not in dom, f"{name}.html has missing charts"
        assert ('<svg class="heat"' in dom) != pytestconfig.option.kafka
        assert "imited by" in dom, f"{name}.html has no verdict"
    Path("broken.html").write_text(Path("run.html").read_text().replace("<main>", '<main><img src="http://a.invalid">'))
    assert open_page("broken")[1], "a page with an external resource must cause a console message"


@pytest.mark.ci
def test_tuning():
    """A run uses all of 16 shards, a comparison names the pinning, and a missing permission gives a note."""
    first, second = sorted(os.sched_getaffinity(0))[:2]
    with tuned_broker("--cores " + ",".join([f"{first},{second}"] * 8)) as address:
        result = run_verified("sixteen", "run throughput --duration 3s", address)
        shards = [core for core in result["cluster"]["cores"] if core["shard"] is not None]
        assert len(shards) == 16 and all(
            core["received_mb_per_s"] > 0 and core["appended_mb_per_s"] > 0 for core in shards
        )
        narrow = run_verified("narrow", "run throughput --duration 1s --set autoSize=false", address)
        assert any("of 16 shards" in caveat for caveat in narrow["caveats"]), narrow["caveats"]
    for name, cores in {"one": f"{first}", "two": f"{first},{second}"}.items():
        Path("cores.toml").write_text(f'cores = "{cores}"\nspin-us = {int(name == "two")}\n')
        with tuned_broker("--config cores.toml") as address:
            run_verified(name, f"sweep {BRIEF} --max-rate 2000", address)
    output = execute("loadgen", "compare", "one.json", "two.json").stdout
    assert re.search(f"pinning +1 shard on CPU {first}, .* 2 shards on CPUs {first}", output), output
    assert re.search("--spin-us +0 +1", output) and "--memory" not in output, output
    assert "no ratio for one: the sweep ended before saturation" in output and "×" not in output, output
    with tuned_broker(f"{AUTHORIZER} --set allow.everyone.if.no.acl.found=true --cores {first}") as address:
        execute("corelog", *f"acl set --user other --cluster --operation describe -b {address}".split())
        denied = run_verified("denied", f"run {BRIEF}", address)
        assert denied["cluster"] is None and "needs Describe on the cluster" in denied["warnings"][0]


@pytest.mark.ci
def test_measure():
    """`corelog tune --measure` gives flags and a page, and leaves nothing behind after Ctrl-C."""
    with tempfile.TemporaryDirectory() as scratch:
        command = ["corelog", "tune", "--measure", "--scratch", scratch, "--rounds", "2", "--duration", "1s"]
        # A shell starts a background job with SIGINT ignored, and children inherit that unless this process handles it.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        two_cpus = {"preexec_fn": lambda: os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])}
        output = execute(*command, **two_cpus).stdout
        assert "--metadata-cores" in output and "imited by" in Path("corelog-tune.html").read_text(), output
        plans = ["--plan", "plain: --shards 1", "--plan", f"polling: --shards 1 --spin-us 50 --journal-dir {scratch}"]
        output = execute(*command, *plans, "--workload", "simple", "--", "--rate", "200", **two_cpus).stdout
        assert "polling" in output and "workloads differ" not in output, output
        assert "What each CPU does" in Path("corelog-tune.html").read_text()
        with process(command, stderr=subprocess.PIPE, **two_cpus) as tune:
            wait_until("loadgen runs", lambda: list(Path(scratch).glob("*/loadgen.log")))
            tune.send_signal(signal.SIGINT)
            assert tune.wait(TIMEOUT_S) == 130, tune.stderr.read()
        assert not os.listdir(scratch) and execute("pgrep", "-f", scratch, check=False).returncode == 1
        refused = execute(*command, "--html", "/proc/page.html", check=False).stderr
        assert "choose another --html" in refused and "Measuring" not in refused, refused
        Path(scratch, "@lock").touch()
        assert "is a broker's directory" in execute(*command, check=False).stderr


@pytest.mark.nightly
def test_hdr_tools(address):
    """HdrHistogram's own program reads the log with the README's command, and finds the report's percentiles."""
    jar = next(tools.jars(tools.ROOT / "scripts/check/hdr/pom.xml").glob("HdrHistogram*.jar"))
    Path("HdrHistogram.jar").symlink_to(jar)
    command = re.search(r"^java .*?\.hlog", (tools.ROOT / "loadgen/README.md").read_text(), re.MULTILINE)[0]
    result = run_verified("run", "run --duration 3s --hlog run.hlog", address)
    for name, flags in {"latency": [], "end_to_end": ["-tag", "end-to-end"]}.items():
        lines = [line.split() for line in execute(*command.split(), *flags).stdout.splitlines()]
        rows = [(float(it[0]), int(it[2])) for it in lines if it and it[0][0].isdigit()]
        assert rows[-1][1] == result[name]["n"]
        for key, share in {"p50_ms": 0.5, "p99_ms": 0.99, "max_ms": 1}.items():
            below = [ms for ms, count in rows if count < share * rows[-1][1]][-1]
            above = next(ms for ms, count in rows if count >= share * rows[-1][1])
            print(f"  {name} {key}: {result[name][key]:.3f}, and {below} to {above} from the log")
            assert below - 0.001 <= result[name][key] <= above + 0.001


@pytest.mark.nightly
def test_sessions():
    """Expiring SASL sessions cause neither retries nor gaps."""
    for name, text in {"users": "app=secret", "password": "secret"}.items():
        Path(name).touch(0o600)
        Path(name).write_text(text + "\n")
    flags = f"{ONE_CORE} --scram-users users --set connections.max.reauth.ms=2000"
    with running_node(flags, protocol="SASL_PLAINTEXT") as node:
        result = run_verified("sessions", "run --duration 7s --user app --password-file password", node.address)
        assert result["retried_batches"] == 0 and not result["gaps"] and "expired" not in node.printed()
        assert result["cluster"] and result["end_to_end"]["max_ms"] < 500, result["end_to_end"]


@pytest.mark.nightly
@pytest.mark.parametrize("side", ["--produce", "--consume"])
def test_quota(address, side):
    """A quota is the verdict, and no gap."""
    execute("corelog", "quota", "set", "--client-id", "loadgen", side, "2MiB/s", "-b", address)
    result = run_verified("quota", "run --rate 0 --duration 12s -s batchSize=16KiB", address)
    assert result["limit"]["resource"] == "quota" and not result["gaps"], result["limit"]


@pytest.mark.manual
@pytest.mark.parametrize("workload", RETENTION)
def test_sustainable(address, workload, pytestconfig):
    """For a minute with retention, an open loop keeps up at 85 % of a closed loop's rate, and not at 125 %.

    The disk must keep its speed for minutes. If it drifts, put --basetemp on a tmpfs of 14 GiB.
    """

    def run(name, rate):
        words = (f"run {workload} --rate {rate:.0f} --duration 1m --warmup 10s --max-bytes 0 --ignore-free-space -q "
                 + " ".join(f"--topic-config {it}" for it in RETENTION[workload]))
        subprocess.run(loadgen_command(name, words, address), capture_output=True, timeout=3 * TIMEOUT_S)
        result = json.loads(Path(f"{name}.json").read_text())
        print(f"  {name}: {result['delivered']['mb_per_s']:.0f} MB/s, a lag of {result['consumer_lag_s']:.2f} s, "
              f"limited by {result['limit']['resource']}", *result["failures"]["first"][:1])
        return result

    # A JVM compiles during its first run, and is slower then.
    if pytestconfig.option.kafka:
        run("warm-up", 0)
    closed = run("closed", 0)
    assert closed["ok"] and closed["consumer_lag_s"] < 1
    limits = [run(f"at-{share}", share * closed["delivered"]["records_per_s"])["limit"] for share in (0.85, 1.25)]
    assert [it["resource"] == "offered_rate" for it in limits] == [True, False]


@pytest.mark.manual
def test_noise():
    """Counts the claims of `compare` about one broker: unchanged, and stopped for 30 % of the time."""
    load = ("run --rate 0 --duration 500ms -s partitionsPerTopic=1 -s subscriptionsPerTopic=0 "
            "-s maxInFlight=1 -s batchSize=1KiB --quiet --json")

    def run(file, stopped_pid):
        file.parent.mkdir(parents=True, exist_ok=True)
        with process(["loadgen", *load.split(), file, "-b", node.address], stdout=subprocess.DEVNULL) as child:
            while stopped_pid and child.poll() is None:
                for action, seconds in ((signal.SIGSTOP, 0.03), (signal.SIGCONT, 0.07)):
                    os.kill(stopped_pid, action)
                    time.sleep(seconds)
            assert child.wait(TIMEOUT_S) == 0

    def claims(trials, name, pattern):
        pairs = [(f"noise-{it}/base", f"noise-{it}/{name}") for it in range(trials)]
        outputs = [execute("loadgen", "compare", *it).stdout for it in pairs]
        return sum(bool(re.search(pattern, " ".join(output.split()))) for output in outputs)

    with running_node(ONE_CORE) as node:
        for trial in range(20):
            for number in range(6):
                for name in ["base", "same", "slow"][:3 if trial < 10 else 2]:
                    run(Path(f"noise-{trial}/{name}/{number}.json"), node.process.pid if name == "slow" else None)
    wrong = claims(20, "same", "(better|worse) than")
    found = claims(10, "slow", "worse than base in rate")
    print(f"  {wrong} of 20 equal brokers differ, and {found} of 10 slower ones are found")
    assert wrong <= 2 and found >= 9


@pytest.mark.manual
def test_verdicts():
    """Stages each limit on two CPUs. The broker has the first, unless a case says otherwise."""
    first, second = sorted(os.sched_getaffinity(0))[:2]
    wrong = []

    def expect(resource, address, options):
        limit = run_verified(resource, f"run throughput --duration 4s --cores {second} {options}", address)["limit"]
        print(f"    {limit['resource']}: {limit['evidence']}")
        wrong.extend([resource] if limit["resource"] != resource else [])

    # The broker decompresses every batch, which costs loadgen less than it costs the broker.
    costly = "-s subscriptionsPerTopic=0 -s payload=zeros -s compression=lz4 --topic-config compression.type=gzip"
    with tuned_broker(f"--cores {first}") as address:
        expect("in_flight", address, "-s producersPerTopic=1 -s maxInFlight=1 -s batchSize=4KiB")
        expect("all_cores", address, costly)
        with process(["taskset", "-c", str(second), "sh", "-c", "while :; do :; done"]):
            expect("loadgen", address, "-s payload=text -s compression=gzip")
    with tuned_broker(f"--cores {first},{second}") as address:
        expect("one_core", address, f"{costly} -s partitionsPerTopic=1 -s producersPerTopic=1 -s batchSize=512KiB")
    if disk := os.environ.get("SLOW_DISK"):
        with tuned_broker(f"--cores {first}", disk) as address:
            expect("disk", address, "")
    assert not wrong, f"wrong verdicts: {wrong}"


@pytest.mark.manual
def test_p50(address):
    """Both tools use one idempotent producer, acks=all, 16 KiB batches, one partition, and no consumer.

    They run at the same time, so that they see the same disturbances. Kafka's tool reports whole milliseconds.
    """
    rate, seconds, medians = 500, 30, []
    execute("loadgen", "produce", "-b", address, "--topic", "p50", "--create", "1", "--records", "1")
    for linger in (0, 20):
        arguments = f"""org.apache.kafka.tools.ProducerPerformance --topic p50 --record-size 100
            --num-records {rate * seconds} --throughput {rate} --producer-props bootstrap.servers={address} acks=all
            linger.ms={linger} batch.size=16384"""
        run = f"""run --rate {rate} --duration {seconds} -s messageSize=100 -s partitionsPerTopic=1
            -s subscriptionsPerTopic=0 -s linger={linger}ms -s batchSize=16KiB"""
        with process(java(f"{tools.kafka_jars()}/*") + arguments.split(), stdout=subprocess.PIPE) as tool:
            execute(*loadgen_command("p50", run, address))
            theirs = int(re.search(r"(\d+) ms 50th", tool.communicate(timeout=TIMEOUT_S)[0])[1])
        ours = json.loads(Path("p50.json").read_text())["latency"]["p50_ms"]
        print(f"  linger {linger} ms: loadgen {ours:.2f} ms, kafka-producer-perf-test {theirs} ms")
        medians.append((ours, theirs))
    assert all(abs(ours - theirs) <= max(1, theirs / 4) for ours, theirs in medians), "the medians differ too much"
