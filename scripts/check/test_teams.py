"""Follows server/docs/teams.md as written, on three nodes and with a real OpenID provider.

Only the addresses, the paths and the secret are replaced.
"""

import contextlib
import os
import re
import subprocess
from pathlib import Path

import pytest
from brokers import Broker, free_port
from oidc_provider import OidcProvider

pytestmark = pytest.mark.ci

DOCS = Path(__file__).parents[2] / "server/docs"
ACCOUNTS = {"payments-app": ["payments"], "search-app": ["search"]}


def test_the_guide_works_as_written(corelog, tmp_path):
    ports = [{port: free_port() for port in (9092, 9093, 9094, 9644)} for _ in range(3)]
    environment = os.environ | {
        "PATH": f"{Path(corelog).parent}:{os.environ['PATH']}",
        "HOME": str(tmp_path),
        "XDG_CONFIG_HOME": str(tmp_path),
        "CORELOG_BOOTSTRAP": f"127.0.0.1:{ports[0][9092]}",
        "CORELOG_COMMAND_CONFIG": "certs/client-admin.properties",
    }

    def run(script, status=0):
        done = subprocess.run(
            ["bash", "-ec", script], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
        print(f"$ {script}\n{done.stdout}{done.stderr}")
        assert done.returncode == status
        return done.stdout + done.stderr

    def block(words, node=0):
        blocks = re.findall(r"^```\w+\n(.*?)^```", (DOCS / "teams.md").read_text(), re.MULTILINE | re.DOTALL)
        [text] = [it for it in blocks if words in it]
        text = re.sub(r"a\.example\.org:(\d+)", lambda it: f"127.0.0.1:{ports[node][int(it[1])]}", text)
        text = text.replace("https://login.example.org", provider.issuer).replace("/etc/corelog", str(tmp_path))
        return text.replace("SECRET", "payments-app-secret")

    with contextlib.ExitStack() as stack:
        provider = stack.enter_context(OidcProvider(tmp_path, ACCOUNTS))
        run("corelog cert certs --node 127.0.0.1 --client admin; openssl rand -hex 32 > metrics.token")
        controllers = ",".join(f"{node}@127.0.0.1:{it[9093]}" for node, it in enumerate(ports))
        brokers = []
        for node in range(3):
            config = tmp_path / f"node{node}.toml"
            config.write_text(f"""
                node-id = {node}
                controllers = "{controllers}"
                data-dir = "{tmp_path}/node{node}"
                tls-cert = "{tmp_path}/certs/node-127.0.0.1.pem"
                tls-ca = "{tmp_path}/certs/ca.pem"
                default.replication.factor = 3
                authorizer.class.name = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
                super.users = "User:CN=admin"
                {block("listen =", node)}
                {'http = "off"' if node else block("console-url")}
            """)
            flags = ["--shards", "1", "--memory", "256MiB", "--journal", "32MiB"]
            brokers.append(Broker([corelog, "--config", config, *flags], tmp_path / f"node{node}.log"))
            stack.callback(brokers[-1].start().kill)
        for broker in brokers:
            broker.wait_until_started()
        run("corelog cluster health --wait 1m")

        run(block("cluster config set"))
        (tmp_path / "teams").mkdir()
        (tmp_path / "teams/payments.toml").write_text(block("[[topic]]"))
        (tmp_path / "teams/search.toml").write_text(block('group = "search."'))
        assert "Group:search" in run(block("--match")).partition("PRINCIPAL")[2]

        (tmp_path / "payments-app.properties").write_text(block("sasl.jaas.config"))
        assert "Group:payments" in run(block("whoami"))
        reasons = ["--user User:payments-app", "topic.policy.max.partitions", "topic.policy.protected.pattern"]
        for line, reason in zip(block("payments.big").splitlines(), reasons, strict=True):
            assert reason in run(line, status=1)

        (tmp_path / "search.properties").write_text(block("sasl.jaas.config").replace("payments-app", "search-app"))
        search = f"-b 127.0.0.1:{ports[1][9094]} --command-config search.properties"
        assert run(f"corelog topic consume payments.events --group search.index -n 1 {search}").startswith("paid\n")
        run(f"corelog topic consume payments.ledger {search}", status=1)

        check, prune = block("--check").splitlines()
        run(check)
        run("corelog acl set --user Group:search --topic payments.ledger --operation read")
        run("corelog topic alter payments.events -c max.message.bytes=2MiB")
        run("corelog quota set --user payments-old --produce 1MiB/s")
        run(check, status=3)
        run(prune)
        run(check)
