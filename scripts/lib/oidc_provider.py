"""The OpenID provider of the npm package oidc-provider, on loopback.

    with OidcProvider(tmp_path, {"ada": ["billing"], "bob": []}) as provider:
        with LocalCluster(corelog, tmp_path, provider.broker_flags(), protocol="SASL_PLAINTEXT") as cluster:
            Producer(cluster.client | provider.librdkafka("ada"))

Each account is both a user without a password, and a client for the client credentials grant with the secret
NAME-secret. Its access tokens have its name in `sub` and its groups in `groups`.
"""

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import tools
from brokers import Broker, free_port

PACKAGE = "oidc-provider@9.18.0"
AUDIENCE = "corelog"


class OidcProvider(Broker):
    """`accounts` has the groups of each account. `redirect_uris` are those of the client `console`.

    With `certificate`, a PEM file with a key for the name localhost, the provider uses https. The name differs from the
    nodes' 127.0.0.1, so a browser treats the provider as another site.
    """

    def __init__(
        self,
        folder: Path,
        accounts: Mapping[str, Sequence[str]],
        redirect_uris: Sequence[str] = ("http://127.0.0.1:9644/",),
        certificate: Path | None = None,
    ) -> None:
        self.port = free_port()
        self.issuer = f"{'https' if certificate else 'http'}://localhost:{self.port}"
        self.token_url = f"{self.issuer}/token"
        self.file = folder / "provider.json"
        self.secret_file = folder / "console.secret"
        self.secret_file.write_text("console-secret\n")
        self.settings: dict[str, Any] = {"issuer": self.issuer, "port": self.port, "redirect_uris": redirect_uris}
        self.settings["certificate"] = certificate and str(certificate)
        self.change(accounts=accounts, audience=AUDIENCE, format="jwt", token_lifetime_s=3600)
        environment = os.environ | {"NODE_PATH": str(tools.node_modules(PACKAGE))}
        program = Path(__file__).with_suffix(".js")
        super().__init__(["node", program, self.file], folder / "provider.log", env=environment)

    def __enter__(self) -> Self:
        try:
            self.start().wait_until_listening(self.port)
        except BaseException:
            self.kill()
            raise
        return self

    def change(self, **settings: object) -> None:
        """Sets `accounts`, `audience`, `format` (jwt or opaque) or `token_lifetime_s` for the following tokens."""
        self.settings |= settings
        draft = self.file.with_suffix(".new")
        draft.write_text(json.dumps(self.settings))
        draft.replace(self.file)

    def issued(self) -> list[str]:
        """Returns all codes and access tokens so far."""
        return [line.split()[1] for line in self.printed().splitlines() if line.startswith("issued ")]

    def broker_flags(self, mechanisms: str = "OAUTHBEARER") -> str:
        """Returns the flags with which a SASL listener accepts the tokens."""
        return f"""--set sasl.enabled.mechanisms={mechanisms} --set sasl.oauthbearer.expected.issuer={self.issuer}
            --set sasl.oauthbearer.expected.audience={AUDIENCE}
            --set sasl.oauthbearer.jwks.endpoint.url={self.issuer}/jwks"""

    def console_flags(self, console_url: str) -> str:
        """Returns the flags for the console's login. `console_url` must be one of the redirect URIs."""
        return f"""--console-url {console_url} --console-oidc-client-id console
            --console-oidc-secret-file {self.secret_file}"""

    def librdkafka(self, account: str) -> dict[str, str]:
        """Returns the settings with which librdkafka logs in on a SASL_PLAINTEXT listener."""
        return {
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "OAUTHBEARER",
            "sasl.oauthbearer.method": "oidc",
            "sasl.oauthbearer.token.endpoint.url": self.token_url,
            "sasl.oauthbearer.client.id": account,
            "sasl.oauthbearer.client.secret": f"{account}-secret",
        }

    def properties(self, account: str) -> str:
        """Like `librdkafka`, but returns the properties file for `corelog` and for Kafka's Java client.

        Java also needs -Dorg.apache.kafka.sasl.oauthbearer.allowed.urls with `token_url`.
        """
        package = "org.apache.kafka.common.security.oauthbearer"
        return f"""security.protocol=SASL_PLAINTEXT
sasl.mechanism=OAUTHBEARER
sasl.jaas.config={package}.OAuthBearerLoginModule required;
sasl.login.callback.handler.class={package}.OAuthBearerLoginCallbackHandler
sasl.oauthbearer.token.endpoint.url={self.token_url}
sasl.oauthbearer.client.credentials.client.id={account}
sasl.oauthbearer.client.credentials.client.secret={account}-secret
"""
