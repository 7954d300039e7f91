"""A broker with a JWKS starts only if it verifies the audience and issuer of tokens, or if a setting waives that.

The ACLs for the groups in a token apply to the Java client and to librdkafka.
"""

import contextlib
import json
import os
import subprocess

import confluent_kafka
import pytest
import wire
from brokers import Broker, free_port, wait_until
from interop import lab
from kafka_server import JAVA_OPTIONS, kafka_command
from local_cluster import AUTHORIZER, SMALL_NODE, LocalCluster
from oidc_provider import OidcProvider

PACKAGE = "org.apache.kafka.common.security.oauthbearer"


@pytest.fixture(params=lab.BACKENDS)
def start(request, tmp_path, cleanup):
    """A function that starts a broker from a properties file, with an OAUTHBEARER listener on a given port."""
    jwks = tmp_path / "jwks.json"
    # The key is never used, so any odd number of 2,048 bits will do.
    jwks.write_text(json.dumps({"keys": [{"kty": "RSA", "kid": "1", "e": "AQAB", "n": "_" * 341 + "w"}]}))

    def start(port, *more):
        controller = f"127.0.0.1:{free_port()}"
        listeners = f"PLAINTEXT://127.0.0.1:{free_port()},SASL_PLAINTEXT://127.0.0.1:{port},CONTROLLER://{controller}"
        mechanism = "listener.name.sasl_plaintext.oauthbearer.sasl"
        settings = [
            "process.roles=broker,controller",
            "node.id=1",
            f"log.dirs={tmp_path}/data",
            "controller.listener.names=CONTROLLER",
            f"controller.quorum.bootstrap.servers={controller}",
            f"listeners={listeners}",
            "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
            "sasl.enabled.mechanisms=OAUTHBEARER",
            f"sasl.oauthbearer.jwks.endpoint.url=file://{jwks}",
            "sasl.oauthbearer.expected.issuer=provider",
            f"{mechanism}.jaas.config={PACKAGE}.OAuthBearerLoginModule required;",
            f"{mechanism}.server.callback.handler.class={PACKAGE}.OAuthBearerValidatorCallbackHandler",
            *more,
        ]
        if corelog := lab.chosen_broker(request):
            (tmp_path / "server.properties").write_text(lab.lines(settings))
            command = [corelog, f"--config={tmp_path}/server.properties", "--http=off", "--memory=256MiB"]
            command += ["--journal=64MiB"]
        else:
            options = [*JAVA_OPTIONS, f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file://{jwks}"]
            command = kafka_command(tmp_path / "data", port, settings, java_options=options)
        return cleanup.enter_context(Broker(command, tmp_path / "broker.log", env=os.environ | request.param))

    return start


def test_no_start_with_a_jwks_but_no_expected_audience(start):
    broker = start(free_port())
    wait_until("the broker's exit", broker.ended, 120)
    assert broker.process.returncode != 0
    assert "sasl.oauthbearer.allow.unverified.audience" in broker.printed()


def test_allow_unverified_audience_allows_the_start(start):
    port = free_port()
    broker = start(port, "sasl.oauthbearer.allow.unverified.audience=true")

    # An open port would not do, because the broker binds it before it checks these settings.
    def accepts_the_mechanism():
        with contextlib.closing(wire.Client(port)) as client:
            return client.request("SaslHandshake", 1, {"Mechanism": "OAUTHBEARER"})["ErrorCode"] == wire.NONE

    broker.wait_until("a SASL handshake", accepts_the_mechanism, 120, ignoring=(OSError, EOFError))


def read_with_java(tools, folder, properties):
    """Returns the first record of the topic `orders`, or the errors."""
    (folder / "client.properties").write_text(properties)
    words = f"--bootstrap-server {tools.address} --command-config {folder}/client.properties --topic orders"
    words += " --group java --from-beginning --max-messages 1 --timeout-ms 60000"
    result = tools.attempt("consumer.ConsoleConsumer", *words.split())
    return result.stdout.strip() or result.stderr


def poll(consumer):
    """Returns the next record, or the name of the next error."""
    message = wait_until("a record or an error", lambda: consumer.consume(1, 1))[0]
    return message.error().name() if message.error() else message.value().decode()


@pytest.mark.ci
def test_only_the_members_of_a_group_read_its_topic(request, tmp_path, cleanup, monkeypatch):
    if not (corelog := lab.chosen_broker(request)):
        pytest.skip("Kafka needs a plugin for groups")
    accounts = {"admin": [], "ada": ["staff", "sales"], "eve": ["staff"], "bob": ["sales", "interns"]}
    provider = cleanup.enter_context(OidcProvider(tmp_path, accounts))
    flags = f"{SMALL_NODE} {AUTHORIZER} {provider.broker_flags()} --set super.users=User:admin"
    flags += " --set sasl.oauthbearer.groups.claim.name=groups --set group.initial.rebalance.delay.ms=0"
    cluster = cleanup.enter_context(LocalCluster(corelog, tmp_path, flags, protocol="SASL_PLAINTEXT"))
    address = cluster.bootstrap()
    (tmp_path / "admin.properties").write_text(provider.properties("admin"))
    for words in [
        "topic create orders -p 1",
        "topic produce orders",
        "acl set --user * --operation read --group *",
        "acl set --user Group:sales --operation read --topic orders",
        "acl set --deny --user Group:interns --operation all --topic orders",
    ]:
        command = [corelog, *words.split(), "-b", address, "--command-config", tmp_path / "admin.properties"]
        subprocess.run(command, input=b"first\n", check=True, timeout=60)
    monkeypatch.setenv("JAVA_TOOL_OPTIONS", f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={provider.token_url}")
    tools = cleanup.enter_context(contextlib.closing(lab.Tools(tmp_path, address)))

    def subscribe(account):
        settings = cluster.client | provider.librdkafka(account)
        settings |= {"group.id": account, "auto.offset.reset": "earliest"}
        consumer = cleanup.enter_context(contextlib.closing(confluent_kafka.Consumer(settings)))
        consumer.subscribe(["orders"])
        return consumer

    for outsider in ["eve", "bob"]:
        assert "TopicAuthorizationException" in read_with_java(tools, tmp_path, provider.properties(outsider))
        assert poll(subscribe(outsider)) == "TOPIC_AUTHORIZATION_FAILED"
    assert read_with_java(tools, tmp_path, provider.properties("ada")) == "first"

    provider.change(token_lifetime_s=10)
    member = subscribe("ada")
    assert poll(member) == "first"
    provider.change(accounts=accounts | {"ada": ["staff"]})
    assert poll(member) == "TOPIC_AUTHORIZATION_FAILED", "a removed member loses access with its next token"
    assert not any(token in cluster.nodes[0].printed() for token in provider.issued())
