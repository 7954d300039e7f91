"""Checks the metrics, the alert rules, their entries in troubleshooting.md and the dashboard.

A Prometheus with the configuration of the monitoring guide watches a cluster that goes through a series of faults. Each
state lists expectations, and lasts until all of them hold at once.
"""

import json
import math
import os
import re
import secrets
import shutil
import ssl
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request

import pytest
import tools
import wire
from brokers import Broker, eventually, free_port
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic
from local_cluster import SMALL_NODE, LocalCluster
from slow_nodes import pausing
from tools import ROOT

pytestmark = pytest.mark.ci

FILES = ROOT / "server" / "deploy" / "monitoring"
DASHBOARD = json.loads((FILES / "dashboard.json").read_text())
TILES = {panel["title"]: panel for panel in DASHBOARD["panels"] if panel["type"] == "stat"}
PROMETHEUS = f"127.0.0.1:{free_port()}"
SOURCE_JOB = "corelog-single"
# A group name is any text, and must not be able to break the exposition format.
GROUP = 'slow "group"\\\n'
TIMEOUT_S = 240
# An alert that was written for Kafka.
KAFKA_ALERT = {"alert": "UnderReplicated", "expr": "kafka_server_replicamanager_underreplicatedpartitions > 0"}
LAG_ALERTS = ["LagRising", "LagNearRetention"]
FAULT_ALERTS = ["RemoteStalled", "BrokerDegraded", "NodeDown", "OfflinePartitions", "NoSingleController"]
# Grafana's $__rate_interval for the dashboard's range, with the default settings of a data source.
RATE_INTERVAL = "1m"


@pytest.fixture(scope="module")
def prometheus_tools():
    # Up to Debian 12, the package prometheus also has promtool.
    tools.unpack_debian("prometheus", "prometheus")
    tools.unpack_debian("promtool", "promtool")


def promtool(*arguments, **options):
    subprocess.run(["promtool", *arguments], check=True, **options)


def get(url, context=None):
    with urllib.request.urlopen(url, timeout=TIMEOUT_S, context=context) as response:
        return response.read()


def query(expression):
    """Returns the samples of an instant query, without those that are not numbers."""
    try:
        body = get(f"http://{PROMETHEUS}/api/v1/query?" + urllib.parse.urlencode({"query": expression}))
    except urllib.error.HTTPError as error:
        if error.code != 503:
            pytest.fail(f"Prometheus rejects {expression}: {error.read().decode()}")
        return []
    except urllib.error.URLError:
        return []
    return [sample for sample in json.loads(body)["data"]["result"] if math.isfinite(float(sample["value"][1]))]


@pytest.mark.parametrize("name", ["alerts.yml", "dashboard.json"])
def test_chart_has_copy(name):
    """A symbolic link would break every copy of the chart."""
    copy = ROOT / "server/deploy/helm/monitoring" / name
    assert copy.read_bytes() == (FILES / name).read_bytes(), f"copy {name} to {copy.parent}"


def test_rules(prometheus_tools):
    """Each alert passes a test and has a runbook entry."""
    promtool("check", "rules", FILES / "alerts.yml", FILES / "kafka-names.yml")
    promtool("test", "rules", FILES / "alerts.test.yml", FILES / "kafka-names.test.yml")
    rules = (FILES / "alerts.yml").read_text()
    tests = (FILES / "alerts.test.yml").read_text()
    page = (ROOT / "server" / "docs" / "troubleshooting.md").read_text()
    sections = page.split("\n## Alerts\n")[1].split("\n## ")[0].split("\n### ")[1:]
    runbook = dict(section.split("\n", 1) for section in sections)
    alerts = re.findall(r"- alert: (\w+)", rules)
    assert alerts and sorted(alerts) == sorted(runbook), f"alerts and runbook differ: {set(alerts) ^ set(runbook)}"
    for alert in alerts:
        assert f'alertname="{alert}"' in tests, f"{alert} has no test"
        assert f"troubleshooting.md#{alert.lower()}\n" in rules, f"{alert} does not link to its runbook entry"
        assert "`corelog " in runbook[alert], f"the runbook entry of {alert} names no command"


def panel_query(expression, job="corelog"):
    for name, value in {"$job": job, "$instance": ".*", "$__rate_interval": RATE_INTERVAL}.items():
        expression = expression.replace(name, value)
    return expression


def graph_queries():
    graphs = [panel for panel in DASHBOARD["panels"] if panel["type"] != "stat"]
    queries = [target["expr"] for panel in graphs for target in panel.get("targets", [])]
    for variable in DASHBOARD["templating"]["list"]:
        if match := re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]):
            queries.append(f"count by ({match[2]}) ({match[1]}) unless on ({match[2]}) vector(0)")
    return list(map(panel_query, queries))


def shown(tile, job):
    """Returns the color and the text of a stat panel, by Grafana's rules.

    A value mapping comes before the thresholds. A panel without data has the color of the first threshold.
    """
    config = tile["fieldConfig"]["defaults"]
    base, *steps = config["thresholds"]["steps"]
    [target] = tile["targets"]
    samples = query(panel_query(target["expr"], job))
    if not samples:
        return f"{base['color']} {config.get('noValue', 'No data')}"
    [sample] = samples
    text = sample["value"][1]
    color = [base, *(step for step in steps if float(text) >= step["value"])][-1]["color"]
    mapped = next((it["options"][text] for it in config.get("mappings", []) if text in it["options"]), {})
    return f"{mapped.get('color', color)} {mapped.get('text', text)}"


def tiles(others, expected, job="corelog"):
    """Expects the color and text of each tile to begin as in `expected`, or else as `others`. None allows anything."""
    assert expected.keys() <= TILES.keys(), f"there are no tiles {expected.keys() - TILES.keys()}"

    def problems():
        for title, tile in TILES.items():
            pattern = expected.get(title, others)
            if pattern and not re.match(pattern, found := shown(tile, job)):
                yield f"the tile '{title}' of {job} shows {found}; expected {pattern}"

    return problems


def data(*expressions):
    return lambda: (f"no data for {expression}" for expression in expressions if not query(expression))


def no_data(*expressions):
    return lambda: (f"{expression} returns {found}" for expression in expressions if (found := query(expression)))


def firing(name):
    return f'ALERTS{{alertname="Corelog{name}", alertstate="firing", job="corelog"}}'


def await_state(name, *expectations, meanwhile=lambda: None):
    def problems():
        return (problem for expectation in expectations for problem in expectation())

    def is_reached():
        meanwhile()
        return not any(problems())

    begun = time.monotonic()
    assert eventually(is_reached, TIMEOUT_S, interval_s=2), f"in the state '{name}':\n  " + "\n  ".join(problems())
    print(f"{name}: the dashboard and the alerts are as expected after {time.monotonic() - begun:.0f} s")


class Traffic:
    """A steady producer, a group that has stopped reading, and a transaction that stays open."""

    def __init__(self, client):
        self.admin = AdminClient(client)
        topics = [
            # The nodes do not check the retention during this run, so the group's lag soon exceeds it.
            NewTopic("orders", 6, 3, config={"retention.ms": "10000"}),
            NewTopic("payments", 1, 3),
            NewTopic("tiered", 1, 3, config={"remote.storage.enable": "true", "segment.bytes": "1048576"}),
            NewTopic("lonely", 1, replica_assignment=[[2]]),
        ]
        for created in self.admin.create_topics(topics).values():
            created.result()
        self.producer = Producer(client)
        self.produce()
        self.consumer = Consumer(
            {**client, "group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        )
        self.consumer.subscribe(["orders"])
        assert self.consumer.consume(10, TIMEOUT_S), "the group received no records"
        self.consumer.commit(asynchronous=False)
        self.transactional = Producer({**client, "transactional.id": "open", "transaction.timeout.ms": 900_000})
        self.transactional.init_transactions(TIMEOUT_S)
        self.transactional.begin_transaction()
        self.transactional.produce("payments", b"undecided")
        assert self.transactional.flush(TIMEOUT_S) == 0

    def produce(self):
        for number in range(60):
            self.producer.produce("orders", b"x" * 100, partition=number % 6)
        self.producer.produce("tiered", b"x" * 600_000)
        assert self.producer.flush(TIMEOUT_S) == 0

    def keep_commits_waiting(self):
        """The controller names only a broker that keeps delaying commits."""
        for number in range(60):
            self.producer.produce("orders", b"x", partition=number % 6)
            self.producer.poll(0)
            time.sleep(0.05)


def three_nodes(corelog, folder, source):
    """Returns a cluster with metrics that are protected as in the guide."""
    tools.run(corelog, "cert", folder / "certs", "--node", "127.0.0.1")
    (folder / "metrics.token").write_text(secrets.token_hex(16))
    (folder / "store").mkdir()
    (folder / "mirrors").mkdir()
    (folder / "mirrors" / "backup.properties").write_text(f"bootstrap.servers={source.bootstrap()}\n")
    cpus = sorted(os.sched_getaffinity(0))
    flags = f"""--memory 256MiB --journal 32MiB --cores {cpus[0]},{cpus[-1]}
        --network-cores none --tls-cert certs/node-127.0.0.1.pem --tls-ca certs/ca.pem --metrics-auth metrics.token
        --mirror-dir mirrors --remote-store file://{folder}/store --set remote.log.manager.task.interval.ms=1000
        --set metrics.partitions.enable=true --set metrics.kafka.exporter.enable=true
        --set group.initial.rebalance.delay.ms=0 --set offsets.topic.num.partitions=3 --set default.replication.factor=3
        --set transaction.state.log.num.partitions=3 --set log.retention.check.interval.ms=3600000"""
    return LocalCluster(corelog, folder, flags, size=3, cwd=folder)


def scrape(folder, node):
    headers = {"Authorization": f"Bearer {(folder / 'metrics.token').read_text()}"}
    request = urllib.request.Request(f"https://{node.http}/metrics", headers=headers)
    return get(request, ssl.create_default_context(cafile=folder / "certs" / "ca.pem"))


def single_node(corelog, folder):
    """Returns the source of the cluster's mirror, which is also the example of an idle node without TLS or a store.

    Its second listener has an OAuth signing key, because only such a listener has that metric.
    """
    (folder / "jwks.json").write_text(json.dumps({"keys": [{"kty": "RSA", "e": "AQAB", "n": "_" * 341 + "w"}]}))
    flags = f"""{SMALL_NODE} --listen SASL_PLAINTEXT://127.0.0.1:0 --set sasl.enabled.mechanisms=OAUTHBEARER
        --set sasl.oauthbearer.jwks.endpoint.url=file:{folder}/jwks.json
        --set sasl.oauthbearer.expected.issuer=ours --set sasl.oauthbearer.expected.audience=ours"""
    return LocalCluster(corelog, folder, flags, name="source")


def create_mirror(folder, cluster, source):
    """The metrics of mirrors exist only while the cluster has a mirror."""
    assert b"corelog_mirror_" not in scrape(folder, cluster.nodes[0]), "a node without a mirror has its metrics"
    source.run("topic create archive --partitions 1")
    cluster.run("mirror create backup --topics archive --groups .*")


def replace_once(pattern, replacement, text):
    text, count = re.subn(pattern, replacement, text)
    assert count == 1, f"found {count} matches of {pattern}"
    return text


def prometheus(folder, cluster, source):
    """Returns a Prometheus with the guide's configuration, for this cluster's addresses, and a job for the single node.

    The alerts that the states expect fire without their delays, which alerts.test.yml covers. No alert outlasts its
    expression, so that only a hold can keep it firing.
    """
    rules = re.sub(r" +keep_firing_for: .*\n", "", (FILES / "alerts.yml").read_text())
    for name in LAG_ALERTS + FAULT_ALERTS:
        rules = replace_once(rf"(?s)(alert: Corelog{name}\n.*? for: )\w+", r"\g<1>0s", rules)
    (folder / "alerts.yml").write_text(replace_once(r"(corelog_group_lag_seconds\) > )300", r"\g<1>1", rules))
    shutil.copy(FILES / "kafka-names.yml", folder)
    (folder / "kafka.yml").write_text(json.dumps({"groups": [{"name": "k", "interval": "5s", "rules": [KAFKA_ALERT]}]}))
    config = re.search(r"(?s)```yaml\n(.*?)```", (ROOT / "server" / "docs" / "monitoring.md").read_text())[1]
    config = replace_once(r"\[alerts.yml\]", "[alerts.yml, kafka-names.yml, kafka.yml]", config)
    targets = [node.http for node in cluster.nodes.values()]
    config = replace_once(r"targets: \[.*\]", json.dumps({"targets": targets, "labels": {"site": "east"}}), config)
    static_configs = [{"targets": [source.nodes[0].http]}]
    single = {"job_name": SOURCE_JOB, "scrape_interval": "15s", "static_configs": static_configs}
    (folder / "prometheus.yml").write_text(f"{config}  - {json.dumps(single)}\n")
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={PROMETHEUS}"]
    return Broker(["prometheus", *flags], folder / "prometheus.log", cwd=folder)


def check_healthy(folder, cluster, traffic):
    alert_metrics = set(re.findall(r"(?<!:)\b(?:corelog|process)_\w+", (FILES / "alerts.yml").read_text()))
    per_core = next(panel for panel in DASHBOARD["panels"] if panel["title"] == "Partitions per core")
    mean = panel_query(per_core["targets"][1]["expr"])
    shards = 'count by (instance) (corelog_core_role{role="shard"})'
    facts = [
        f"corelog_group_lag_records{{group={json.dumps(GROUP)}}} > 0",
        "corelog_oldest_open_transaction_seconds > 1",
        'sum(corelog_topic_records_out_total{topic="orders"}) >= 10',
        'count(corelog_partition_end_offset{topic="orders"} > 0) == 6',
        'sum(kafka_topic_partitions{topic="orders"}) == 6',
        'count(kafka_topic_partition_current_offset{topic="orders"}) == 6',
        "kafka_consumergroup_lag_sum > 0",
        'sum(kafka_server_replicamanager_leadercount{job="corelog"}) == sum(kafka_topic_partitions)',
        "sum(kafka_cluster_partition_atminisr) < 6",
        'corelog_mirror_partitions{mirror="backup", state="mirroring"} == 1',
        "sum(corelog_remote_bytes) > 0",
        f"count({mean} == on (instance) corelog_partitions / on (instance) {shards}) == 3",
    ]
    kafka_names = re.findall(r"- record: (\w+)", (FILES / "kafka-names.yml").read_text())
    facts += [f'{name}{{site="east"}}' for name in kafka_names]
    neutral = {
        "Active controllers": "text Single node",
        "Next certificate expiry": "text No TLS",
        "Remote store failures": "text Not in use",
    }
    await_state(
        "healthy",
        tiles("green", {}),
        tiles("green", neutral, SOURCE_JOB),
        data(*map(firing, LAG_ALERTS)),
        no_data(f'ALERTS{{alertstate="firing", alertname!~"Corelog({"|".join(LAG_ALERTS)})"}}', "job:corelog_outage"),
        data(*facts),
        data(*graph_queries(), *alert_metrics),
        meanwhile=traffic.produce,
    )
    for node in cluster.nodes.values():
        # promtool objects to the suffix of this optional name, which kafka_exporter has chosen.
        text = scrape(folder, node).replace(b"kafka_consumergroup_lag_sum", b"kafka_consumergroup_lag_summed")
        promtool("check", "metrics", input=text)


def check_store_down(folder, traffic):
    (folder / "store").rename(folder / "unmounted")
    await_state(
        "the store is down",
        tiles("green", {"Remote store failures": "red"}),
        data(firing("RemoteStalled")),
        meanwhile=traffic.produce,
    )
    (folder / "unmounted").rename(folder / "store")


def check_slow_broker(cluster, traffic):
    with pausing(cluster.nodes[2].process, pause_s=0.5, period_s=1):
        await_state(
            "a broker is slow",
            tiles(None, {"Nodes up": "green", "Slow brokers": "red", "Under-replicated": "red"}),
            data(firing("BrokerDegraded") + ' and on (broker) corelog_broker_degraded{broker="2"}'),
            meanwhile=traffic.keep_commits_waiting,
        )


def check_node_down(cluster):
    """Stops the node with the only copy of a partition, and then moves that partition by an unclean election."""
    unclean_elections = "sum(kafka_controller_controllerstats_uncleanleaderelections_total)"
    cluster.kill(2)
    red = dict.fromkeys(["Nodes up", "Nodes ready", "Fenced brokers", "Offline partitions", "Under-replicated"], "red")
    await_state(
        "a node is down",
        tiles(None, red | {"Active controllers": "green", "Corrupt ranges": "orange Unknown"}),
        data(
            firing("NodeDown"),
            firing("OfflinePartitions"),
            'ALERTS{alertname="UnderReplicated", alertstate="firing", site="east"}',
            'sum(kafka_controller_kafkacontroller_activecontrollercount{job="corelog"}) == 1',
            "sum(kafka_controller_kafkacontroller_offlinepartitionscount) == 1",
            "sum(kafka_cluster_partition_atminisr) >= 6",
            f"{unclean_elections} == 0",
        ),
    )
    client = wire.Client(cluster.nodes[0].port)
    move = {"Name": "lonely", "Partitions": [{"PartitionIndex": 0, "Replicas": [0]}]}
    client.request("AlterPartitionReassignments", 0, {"TimeoutMs": 30_000, "Topics": [move]})
    partition = {"Topic": "lonely", "Partitions": [0]}
    client.request("ElectLeaders", 2, {"ElectionType": 1, "TopicPartitions": [partition], "TimeoutMs": 30_000})
    await_state(
        "every partition has a leader again",
        tiles(None, {"Offline partitions": "green", "Under min ISR": "green", "Unmeasured lag": "green"}),
        data(f"{unclean_elections} == 1", *map(firing, LAG_ALERTS)),
        no_data(firing("OfflinePartitions")),
    )


def check_outage(cluster, traffic):
    """Stops the other nodes. The group's coordinator is the last one, because it goes on measuring the lag."""
    begun = time.time()
    coordinator = traffic.admin.describe_consumer_groups([GROUP])[GROUP].result().coordinator.id
    cluster.kill(1 - coordinator)
    red = dict.fromkeys(["Nodes up", "Nodes ready", "Active controllers"], "red")
    stale = "underreplicatedpartitions|underminisrpartitioncount|leadercount|offlinepartitionscount|consumergroup_lag"
    await_state(
        "no quorum",
        tiles("orange Unknown", red | {"Unmeasured lag": "red|orange"}),
        data(firing("NoSingleController")),
        no_data("corelog_group_lag_records", f'{{__name__=~"kafka_.*({stale})", job="corelog"}}'),
    )
    cluster.kill(coordinator)
    await_state(
        "all nodes are down",
        tiles("orange Unknown", {"Nodes up": "red"}),
        data(f"count({firing('NodeDown')}) == 3", firing("NoSingleController")),
    )
    for name in LAG_ALERTS:
        # Each second of the outage adds a sample, unless the alert had resolved.
        seconds = int(time.time() - begun)
        assert query(f"count_over_time({firing(name)}[{seconds}s:1s]) >= {seconds}"), f"{name} resolved in the outage"


def check_rule_health():
    groups = json.loads(get(f"http://{PROMETHEUS}/api/v1/rules"))["data"]["groups"]
    failed = [rule for group in groups for rule in group["rules"] if rule["health"] != "ok"]
    assert not failed, f"Prometheus cannot evaluate these rules: {failed}"


def test_states(corelog, prometheus_tools, tmp_path, cleanup):
    source = cleanup.enter_context(single_node(corelog, tmp_path))
    cluster = cleanup.enter_context(three_nodes(corelog, tmp_path, source))
    server = cleanup.enter_context(prometheus(tmp_path, cluster, source))
    create_mirror(tmp_path, cluster, source)
    traffic = Traffic(cluster.client)
    server.wait_until("Prometheus", lambda: query("vector(1)"))
    check_healthy(tmp_path, cluster, traffic)
    check_rule_health()
    check_store_down(tmp_path, traffic)
    check_slow_broker(cluster, traffic)
    check_node_down(cluster)
    check_outage(cluster, traffic)
    check_rule_health()
