"""A broker with a JWKS starts only if it verifies the audience and issuer of tokens, or if a setting waives that."""

import contextlib
import json
import os

import pytest
import wire
from brokers import Broker, free_port, wait_until
from interop import lab
from kafka_server import JAVA_OPTIONS, kafka_command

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
