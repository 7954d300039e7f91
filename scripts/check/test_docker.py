"""Runs the Docker commands of the documentation in the sandbox of lib/sandbox.py. Needs Debian 12 and micromamba.

The user `tester` runs the commands, in a copy of the files that they need. The image has BROKER and LOADGEN, or else a
new static build. OLD_BROKER names the binary of an earlier release, which then writes the existing data of `volumes`.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import urllib.error
import urllib.request
import uuid
from pathlib import Path

import pytest
import sandbox
import tools
from brokers import TIMEOUT_S, wait_until
from confluent_kafka import Consumer, KafkaException, Producer
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from playwright.sync_api import expect, sync_playwright
from tools import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(900, func_only=True)]

TESTS = ROOT / "scripts/check/testcontainers"
# Not in /tmp, which may be a tmpfs without direct I/O.
WORK = Path(f"/var/tmp/corelog-docker.{os.getpid()}")
HOME = Path("/var/lib/tester")
IMAGE_CONTEXT = HOME / "target/packages/image"
AS_TESTER = {"user": "tester", "group": "tester", "extra_groups": [], "cwd": HOME,
             "env": {"HOME": str(HOME), "PATH": f"{HOME}/bin:/run/tools/usr/bin:/usr/bin:/bin"}}
ORDER_SCHEMA = json.dumps({"type": "record", "name": "Order", "fields": [{"name": "customer", "type": "string"}]})
HTTP = "http://localhost:9644"


def run(*words, check=True, **options):
    """Runs a command, and returns its standard output and standard error."""
    done = subprocess.run(list(map(str, words)), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                          stderr=subprocess.STDOUT, text=True, timeout=3 * TIMEOUT_S, **options)
    assert not check or done.returncode == 0, f"{words} exited with {done.returncode}:\n{done.stdout}"
    return done.stdout.strip()


def shell(script, check=True):
    return run("bash", "-ec", script, check=check, **AS_TESTER)


def passed(description):
    print(f"  ok  {description}", flush=True)


def documented(page, words):
    """Returns the only code block of the page that contains `words`."""
    blocks = re.findall(r"^```\w+\n(.*?)^```", (ROOT / "server/docs" / page).read_text(), re.MULTILINE | re.DOTALL)
    [block] = [it for it in blocks if words in it]
    return block.strip()


def assert_has_example(test, words):
    """Checks that the file `test` has every line of an example for Testcontainers."""
    lines = {line.strip() for line in test.read_text().splitlines()}
    example = {line.strip() for line in documented("testing-applications.md", words).splitlines()}
    assert example <= lines, f"{test} is missing the documented lines {example - lines}"


def wait_until_ready(container):
    wait_until("the node is ready", lambda: "listening on" in shell(f"docker logs {container}"), interval_s=0.5)


def produce(address, value, login=()):
    results = []
    producer = Producer({"bootstrap.servers": address, "log_level": 2, **dict(login)})
    producer.produce("orders", value, on_delivery=lambda error, _: results.append(error))
    producer.flush(TIMEOUT_S)
    assert results == [None], results


def consume(address, login=()):
    """Returns the first value of the topic, as a member of a new group."""
    settings = {"bootstrap.servers": address, "group.id": uuid.uuid4(), "auto.offset.reset": "earliest", "log_level": 2}
    with contextlib.closing(Consumer(settings | dict(login))) as consumer:
        consumer.subscribe(["orders"])
        return consumer.poll(TIMEOUT_S).value()


def assert_serves(address):
    produce(address, b"one")
    assert consume(address) == b"one"


def http_status(path, headers=None):
    request = urllib.request.Request(HTTP + path, headers=headers or {})
    try:
        return urllib.request.urlopen(request, timeout=TIMEOUT_S).status
    except urllib.error.HTTPError as error:
        return error.code


def open_ports(engine, container):
    """Returns the ports on which the container listens beyond loopback."""
    pid = shell(f"docker inspect --format '{{{{.State.Pid}}}}' {container}")
    sockets = sandbox.run_inside(engine, "nsenter", "--net", "--target", pid, "ss", "-Hltn")
    addresses = [line.split()[3] for line in sockets.splitlines()]
    assert addresses
    return {int(it.rsplit(":", 1)[1]) for it in addresses if not it.startswith("127.")}


@contextlib.contextmanager
def in_foreground(command):
    """Runs a `docker run` command, and yields its container. Then stops it as Ctrl-C does."""
    process = subprocess.Popen(["bash", "-c", f"exec {command}"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
                               **AS_TESTER)
    container = wait_until(f"`{command}` runs", lambda: shell("docker ps --quiet"), interval_s=0.5)
    wait_until_ready(container)
    yield container
    run("kill", "-INT", process.pid)
    assert process.wait(TIMEOUT_S) == 0


def prepare_home():
    shutil.copytree(ROOT / "server/deploy/container", HOME / "server/deploy/container")
    shutil.copytree(WORK / "packages/image", IMAGE_CONTEXT, symlinks=True)
    [programs] = IMAGE_CONTEXT.glob("root-*/usr/bin")
    (HOME / "bin").symlink_to(programs)
    # The context of a release has the files of both architectures.
    for architecture in ("amd64", "arm64"):
        if not (other := IMAGE_CONTEXT / f"root-{architecture}/usr/bin/corelog").exists():
            run("install", "-D", "/bin/false", other)
    run("install", "-D", shutil.which("docker-compose"), HOME / ".docker/cli-plugins/docker-compose")
    run("chown", "--recursive", "tester:", HOME)


def build(variables=""):
    # The fixture `engine` has run the first command, which needs the network.
    first, command = documented("deployment.md", "docker build").splitlines()
    assert first == "server/deploy/build.sh image"
    output = shell(f"{variables} {command}")
    assert shell("docker run --rm corelog --version") == shell("corelog --version")
    return output


@pytest.fixture(scope="session")
def node_modules():
    return tools.node_modules("@testcontainers/kafka@12.2.0", "kafkajs@2.2.4")


@pytest.fixture(scope="session")
def go_test():
    def build_into(folder):
        tools.run("go", "test", "-c", "-vet=off", "-o", folder / "test", cwd=TESTS)

    return tools.cached("go-test", [TESTS / "go.mod", TESTS / "kafka_test.go"], build_into) / "test"


@pytest.fixture(scope="session")
def class_path():
    sources = [ROOT / "server/examples/Orders.java", TESTS / "KafkaContainerCheck.java"]
    return tools.java_class_path(tools.jars(TESTS / "pom.xml"), *sources)


@pytest.fixture(scope="module")
def engine(request):
    """Moves the checks into a sandbox that has the image. Yields the id of its first process."""
    tools.debian("chromium:chromium", "openssl:openssl")
    tools.conda("docker-compose", "docker-compose")
    # The sandbox has no network, so the tools of the selected checks are installed first.
    for name in ("node_modules", "go_test", "class_path"):
        if any(name in it.fixturenames for it in request.session.items if it.module is request.module):
            request.getfixturevalue(name)
    request.addfinalizer(lambda: run("rm", "-rf", "--one-file-system", WORK))
    sandbox.build_packages(WORK / "packages", "image")
    with sandbox.sandbox(WORK / "sandbox") as init:
        os.environ.update(TESTCONTAINERS_RYUK_DISABLED="true", TESTCONTAINERS_CHECKS_DISABLE="true",
                          TESTCONTAINERS_HOST_OVERRIDE="localhost", TESTCONTAINERS_CONNECTION_MODE="docker_host")
        prepare_home()
        assert "Successfully built" in build(), "the classic builder must build the image"
        yield init


@pytest.fixture(autouse=True)
def remove_containers(engine):
    yield
    print(shell("docker ps --all --quiet | xargs -r -t -n 1 docker logs --tail 25", check=False))
    shell("docker ps --all --quiet | xargs -r docker rm --force --volumes", check=False)


def test_buildkit():
    assert "exporting to image" in build("DOCKER_BUILDKIT=1")
    passed("BuildKit builds the image")


def test_development(engine):
    command = documented("testing-applications.md", "docker run")
    with in_foreground(command) as container:
        assert open_ports(engine, container) == {9092, 9644}
        assert f"schema registry on {HTTP}/registry" in shell(f"docker logs {container}")
        serialize = AvroSerializer(SchemaRegistryClient({"url": f"{HTTP}/registry"}), ORDER_SCHEMA)
        produce("localhost:9092", serialize({"customer": "Ada"}, SerializationContext("orders", MessageField.VALUE)))
        with sync_playwright() as playwright:
            page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
            page.set_default_timeout(1000 * TIMEOUT_S)
            page.goto(HTTP)
            for link in ("Topics", "orders", "Records"):
                page.get_by_role("link", name=link, exact=True).first.click()
            expect(page.get_by_role("cell", name='Avro {"customer":"Ada"}')).to_be_visible(timeout=1000 * TIMEOUT_S)
        passed("after one `docker run`, a client on the host writes an Avro record, and the console shows it")
        for prefix in ("", f"docker exec {container}"):
            assert "orders-value" in shell(f"{prefix} corelog schema list")
        for headers, status in (({}, 200), ({"Host": "example.org"}, 403), ({"Origin": "http://example.org"}, 403)):
            assert http_status("/api/v1/topics", headers) == status
        passed("the CLI finds the registry from both sides, and other web sites are refused")

    with in_foreground(command.replace(":9092:", ":19092:") + " --advertise localhost:19092"):
        assert_serves("localhost:19092")
    passed("--advertise suffices for another port")

    for flag, ports in (("--insecure", set()), ("--dev", {9092})):
        with in_foreground(command.replace(flag, "--memory 256MiB")) as container:
            assert open_ports(engine, container) == ports
            assert "--dev and --insecure" in shell(f"docker logs {container}")
    with in_foreground(command.replace("--dev", "--memory 256MiB --http 0.0.0.0:9644 --listen :9092")) as container:
        assert http_status("/api/v1/topics") == http_status("/registry/subjects") == 401
        assert "--console on" in shell(f"docker exec {container} corelog schema list", check=False)
    passed("no port opens without --insecure, the console stays closed without --dev, and both name the remedy")


def test_seccomp():
    command = documented("deployment.md", "--security-opt")
    shell(command)
    wait_until_ready("corelog")
    assert "io_uring" in shell("docker exec corelog ls -l /proc/1/fd/")
    assert "unshare failed" in shell("docker exec corelog unshare --user true", check=False)
    produce("localhost:9092", b"one")
    # The registry parses a schema in a child process.
    run("docker", "exec", "corelog", "curl", "--fail-with-body", "--json", json.dumps({"schema": ORDER_SCHEMA}),
        f"{HTTP}/registry/subjects/other-value/versions")
    shell("docker exec corelog loadgen run --duration 1s --rate 100")
    assert shell("docker stop corelog >/dev/null; docker wait corelog; docker rm corelog >/dev/null") == "0"
    shell(command)
    wait_until_ready("corelog")
    assert consume("localhost:9092") == b"one"
    passed("under the seccomp profile, io_uring, the registry and loadgen work, and the volume keeps the data")


def test_compose():
    compose = "cd server/deploy/container; docker compose"
    client = "-b localhost:19092 --command-config ~/corelog-tls/client-admin.properties"
    shell(documented("deployment.md", "docker compose up"))
    assert len(json.loads(shell(f"corelog cluster status --json {client}"))["nodes"]) == 3
    shell(f"corelog topic create orders {client}; echo one | corelog topic produce orders {client}")
    shell("grep -v keystore corelog-tls/client-admin.properties >anonymous.properties")
    refusal = shell("! corelog topic list -b localhost:19092 --command-config anonymous.properties")
    assert "certificate" in refusal.lower(), refusal
    shell(f"{compose} down; docker compose up --detach --wait")
    assert "one" in shell(f"corelog topic consume orders -n 1 {client}").split()
    shell(f"{compose} down --volumes")
    assert "corelog_" not in shell("docker volume ls")
    passed("the three nodes become healthy, demand a certificate, and keep the data until `down --volumes`")

    (HOME / "compose.yaml").write_text(documented("testing-applications.md", "healthcheck:"))
    shell("docker compose up --detach --wait")
    assert_serves("localhost:9092")
    assert http_status("/registry/subjects") == 200
    neighbor = "docker run --rm --network tester_default corelog"
    assert "one" in shell(f"{neighbor} topic consume orders -n 1 -b kafka:19092").split()
    assert shell(f"{neighbor} /usr/bin/curl --silent http://kafka:9644/registry/subjects") == "[]"
    passed("the Compose example serves Kafka clients and the registry, to the host and to other containers")


@contextlib.contextmanager
def compose_project(name):
    """Yields a function that replaces the containers of a file in the folder `compose`, and waits for the new ones."""
    shutil.copy(ROOT / "scripts/check/compose" / name, HOME)
    compose = f"docker compose --file {name}"

    def down_and_up():
        shell(f"{compose} down; {compose} up --detach")
        for container in shell(f"{compose} ps --all --quiet").split():
            wait_until_ready(container)

    down_and_up()
    yield down_and_up
    shell(f"{compose} down --volumes")


def sasl(mechanism, user, password):
    return {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": mechanism, "sasl.username": user,
            "sasl.password": password}


def list_brokers(address, login=(), timeout_s=TIMEOUT_S):
    producer = Producer({"bootstrap.servers": address, "log_level": 0, **dict(login)})
    return sorted(producer.list_topics(timeout=timeout_s).brokers)


def test_bitnami():
    address = "127.0.0.1:19092"
    ada = sasl("PLAIN", "ada", "ada-password")
    with compose_project("bitnami-sasl.yaml") as down_and_up:
        wait_until("the nodes form one cluster", lambda: list_brokers(address, ada) == [0, 1, 2])
        produce(address, b"one", ada)
        down_and_up()
        for login in (ada, sasl("SCRAM-SHA-512", "bob", "bob-password")):
            assert consume(address, login) == b"one"
        for login in ({}, sasl("PLAIN", "user", "bitnami"), sasl("PLAIN", "ada", "bob-password")):
            with contextlib.suppress(KafkaException):
                list_brokers(address, login, timeout_s=3)
                raise AssertionError(f"the client with {login} was admitted")
    passed("three nodes with Bitnami's variables admit only their users, and keep the records across `down` and `up`")


def test_confluent():
    with compose_project("confluent.yaml") as down_and_up:
        produce("127.0.0.1:9092", b"one")
        down_and_up()
        assert consume("127.0.0.1:9092") == b"one"
    passed("a node with Confluent's variables keeps the records across `down` and `up`")


@contextlib.contextmanager
def node_with(options, image="corelog"):
    """Runs a node with further options of `docker run`, and yields its container."""
    container = shell(f"docker run --detach --publish 127.0.0.1:9092:9092 {options} {image} --dev --insecure")
    wait_until_ready(container)
    yield container
    shell(f"docker stop {container}; docker rm --volumes {container}")


def test_volumes():
    paths = "/bitnami", "/kafka", "/tmp/kafka-logs", "/var/lib/kafka", "/var/lib/redpanda/data"
    for number, path in enumerate(paths):
        with node_with(f"--volume new-{number}:{path}"):
            produce("localhost:9092", b"one")
        with node_with(f"--volume new-{number}:{path}"):
            assert consume("localhost:9092") == b"one"
    passed("a new volume at the path of another image keeps the records")

    old_image = "corelog"
    if old_broker := os.environ.get("OLD_BROKER"):
        old_image = "corelog:old"
        run("install", "-D", old_broker, WORK / "old/corelog")
        # An older broker takes these directories of the image for volumes.
        without_dirs = "RUN rmdir /tmp/kafka-logs /tmp/kraft-combined-logs"
        (WORK / "old/Dockerfile").write_text(f"FROM corelog\nCOPY corelog /usr/bin/corelog\n{without_dirs}\n")
        run("docker", "build", "--tag", old_image, WORK / "old")
    with node_with("--volume old:/var/lib/corelog", old_image):
        produce("localhost:9092", b"one")
    both = "--volume old:/var/lib/corelog --volume other:/var/lib/kafka/data"
    with node_with(both) as container:
        assert consume("localhost:9092") == b"one"
        assert shell(f"docker exec {container} ls --almost-all /var/lib/kafka/data") == ""
    refusal = shell(f"! docker run --rm --env KAFKA_CFG_LOG_DIRS=/var/lib/kafka/data {both} corelog")
    assert "CORELOG_DATA_DIR=/var/lib/corelog" in refusal, refusal
    passed(f"the data that {shell(f'docker run --rm {old_image} --version')} wrote stays in use beside another volume")

    in_volume = "docker run --rm --workdir /var/lib/kafka/data --volume kafka:/var/lib/kafka/data corelog sh -c"
    shell(f"{in_volume} 'mkdir orders-0; touch orders-0/00000000000000000000.log replication-offset-checkpoint'")
    before = shell(f"{in_volume} 'ls -lRA --full-time'")
    for options in ("", "--env KAFKA_LOG_DIRS=/var/lib/kafka/data"):
        refusal = shell(f"! docker run --rm --volume kafka:/var/lib/kafka/data {options} corelog")
        assert "has the data of another broker" in refusal, refusal
    assert shell(f"{in_volume} 'ls -lRA --full-time'") == before
    passed("a volume with Kafka's data is refused and left unchanged")


def test_python():
    # The import reads the variables that `engine` sets.
    from testcontainers.community.kafka import KafkaContainer

    assert_has_example(Path(__file__), "get_bootstrap_server")
    with KafkaContainer("corelog:latest").with_env("CORELOG_INSECURE", "true") as kafka:
        bootstrap_servers = kafka.get_bootstrap_server()
        assert_serves(bootstrap_servers)
        assert int(kafka.exec("du -sm /var/lib/corelog").output.split()[0]) <= 64
        kafka.get_wrapped_container().stop(timeout=60)
        assert kafka.get_wrapped_container().wait()["StatusCode"] == 0
    passed("KafkaContainer starts a small broker, which serves a group and stops cleanly")

    shell(documented("testing-applications.md", "docker tag"))
    kafka = KafkaContainer("corelog:8.0.0").with_kraft().with_env("CORELOG_INSECURE", "true")
    with kafka.with_exposed_ports(9644):
        assert_serves(kafka.get_bootstrap_server())
        registry = SchemaRegistryClient({"url": f"http://localhost:{kafka.get_exposed_port(9644)}/registry"})
        assert registry.get_subjects() == []
    passed("with_kraft works, and the exposed HTTP port has the registry")

    kafka = KafkaContainer("corelog:latest")
    with contextlib.suppress(RuntimeError, TimeoutError):
        kafka.start()
        raise AssertionError("the broker started without CORELOG_INSECURE")
    assert b"--insecure" in kafka.get_logs()[1]
    passed("without CORELOG_INSECURE, the start fails and the log names the remedy")


def test_node(node_modules):
    assert_has_example(TESTS / "kafka.test.js", "withEnvironment")
    shell(documented("testing-applications.md", "docker tag"))
    shell("openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=localhost -keyout key.pem -out ca.pem")
    shell("openssl pkcs12 -export -in ca.pem -inkey key.pem -out node.p12 -passout pass:secret")
    run("node", TESTS / "kafka.test.js", cwd=HOME, env=os.environ | {"NODE_PATH": str(node_modules)})
    passed("KafkaContainer serves a group, also with SCRAM over TLS, and needs CORELOG_INSECURE")


def test_go(go_test):
    assert_has_example(TESTS / "kafka_test.go", "kafka.Run")
    run(go_test)
    passed("kafka.Run serves a group, and needs CORELOG_INSECURE")


def test_java(class_path):
    options = ["-XX:TieredStopAtLevel=1", f"-Duser.home={WORK}", "-cp", class_path]
    print(run("java", *options, "KafkaContainerCheck", "corelog:latest"))
