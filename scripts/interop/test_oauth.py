"""A broker with a JWKS starts only if it verifies the audience and issuer of tokens, or if a setting waives that.

The ACLs for the groups in a token apply to the Java client and to librdkafka.
"""

import contextlib
import json
import os
import subprocess
import time

import confluent_kafka
import pytest
import wire
from brokers import Broker, free_port, wait_until
from interop import lab
from kafka_server import JAVA_OPTIONS, kafka_command
from security.lab import Issuer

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


def read_with_java(tools, folder, token):
    """Returns the first record of the topic `orders`, or the errors."""
    (folder / "token").write_text(token)
    settings = [
        "security.protocol=SASL_PLAINTEXT",
        "sasl.mechanism=OAUTHBEARER",
        f"sasl.jaas.config={PACKAGE}.OAuthBearerLoginModule required;",
        f"sasl.login.callback.handler.class={PACKAGE}.OAuthBearerLoginCallbackHandler",
        f"sasl.oauthbearer.token.endpoint.url=file://{folder}/token",
    ]
    (folder / "client.properties").write_text(lab.lines(settings))
    words = f"--bootstrap-server {tools.address} --command-config {folder}/client.properties --topic orders"
    words += " --group java --from-beginning --max-messages 1 --timeout-ms 60000"
    result = tools.attempt("consumer.ConsoleConsumer", *words.split())
    return result.stdout.strip() or result.stderr


def read_with_librdkafka(address, token):
    """Returns the first record of the topic `orders`, or the name of the first error."""
    settings = {
        "bootstrap.servers": address,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "OAUTHBEARER",
        "oauth_cb": lambda _: (token, time.time() + 300),
        "group.id": "librdkafka",
        "auto.offset.reset": "earliest",
    }
    with contextlib.closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe(["orders"])
        message = wait_until("a record or an error", lambda: consumer.consume(1, 1))[0]
        return message.error().name() if message.error() else message.value().decode()


def test_only_the_members_of_a_group_read_its_topic(start, request, tmp_path, cleanup, monkeypatch):
    if not (corelog := lab.chosen_broker(request)):
        pytest.skip("Kafka needs a plugin for groups")
    issuer = Issuer(tmp_path / "jwks.json")
    port = free_port()
    broker = start(
        port,
        "sasl.oauthbearer.expected.audience=corelog",
        "sasl.oauthbearer.groups.claim.name=$.realm_access.roles",
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users=User:admin",
        "group.initial.rebalance.delay.ms=0",
    )
    broker.wait_until_started()
    address = f"127.0.0.1:{port}"
    token_of = lambda user, *groups: issuer.token(sub=user, iss="provider", realm_access={"roles": groups})
    (tmp_path / "admin.token").write_text(token_of("admin"))
    login = ["security.protocol=SASL_PLAINTEXT", "sasl.mechanism=OAUTHBEARER"]
    login.append(f"sasl.oauthbearer.token.endpoint.url=file://{tmp_path}/admin.token")
    (tmp_path / "admin.properties").write_text(lab.lines(login))
    for words in [
        "topic create orders -p 1",
        "topic produce orders",
        "acl set --user * --operation read --group *",
        "acl set --user Group:sales --operation read --topic orders",
        "acl set --deny --user Group:interns --operation all --topic orders",
    ]:
        command = [corelog, *words.split(), "-b", address, "--command-config", tmp_path / "admin.properties"]
        subprocess.run(command, input=b"first\n", check=True, timeout=60)
    monkeypatch.setenv("JAVA_TOOL_OPTIONS", f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file://{tmp_path}/token")
    tools = cleanup.enter_context(contextlib.closing(lab.Tools(tmp_path, address)))

    member = token_of("ada", "staff", "sales")
    outsiders = [token_of("ada", "staff"), token_of("bob", "sales", "interns")]
    for token in outsiders:
        assert "TopicAuthorizationException" in read_with_java(tools, tmp_path, token)
        assert read_with_librdkafka(address, token) == "TOPIC_AUTHORIZATION_FAILED"
    assert read_with_java(tools, tmp_path, member) == "first"
    assert read_with_librdkafka(address, member) == "first"
    assert not any(part in broker.printed() for token in [member, *outsiders] for part in token.split("."))
