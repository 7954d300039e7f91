"""Checks which Unix users can read the metrics on loopback.

A node whose clients need a login serves them only to its own user and root. With --metrics-auth, the secret decides.
"""

import contextlib
import os
import secrets
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
import tools
from brokers import Broker, free_port
from local_cluster import AUTHORIZER

pytestmark = [pytest.mark.ci, pytest.mark.root]

# These user ids need no account.
USERS = {"root": 0, "the node's user": 61_001, "another user": 61_002}
ROOT, OWNER, OTHER = USERS
PAGES = ["/metrics", "/preflight?restart"]
PROBES = ["/ready", "/live"]
OPEN = "--listen 127.0.0.1:0"
TOKEN = "--metrics-auth metrics.token"
LOGINS = "--listen SASL_PLAINTEXT://127.0.0.1:0 --scram-users users"
TLS_LOGINS = "--listen SASL_SSL://127.0.0.1:0 --scram-users users --tls-cert certs/node-127.0.0.1.pem"


def as_user(user):
    return {"user": USERS[user], "group": USERS[user], "extra_groups": []}


@pytest.fixture(scope="module")
def folder(corelog):
    """A folder of OWNER with the binary and its files. Other users may reach neither tmp_path nor the build."""
    tools.debian("curl:curl")
    with contextlib.ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o022))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corelog-monitoring-access-")))
        folder.chmod(0o755)
        os.chown(folder, USERS[OWNER], USERS[OWNER])
        shutil.copyfile(corelog, folder / "corelog")
        (folder / "corelog").chmod(0o755)
        (folder / "metrics.token").write_text(secrets.token_hex(16))
        (folder / "users").write_text(f"admin={secrets.token_hex(16)}\n")
        cert = [folder / "corelog", "cert", "certs", "--node", "127.0.0.1"]
        subprocess.run(cert, check=True, cwd=folder, **as_user(OWNER))
        shutil.copyfile(folder / "certs/ca.pem", folder / "ca.pem")
        yield folder


@pytest.fixture
def address(folder, flags, tmp_path):
    """The HTTP address of a node that runs as OWNER."""
    address = f"127.0.0.1:{free_port()}"
    command = [folder / "corelog", "--dev", "--data-dir", "data", "--http", address, *flags.split()]
    with Broker(command, tmp_path / "node.log", cwd=folder, **as_user(OWNER)) as broker:
        broker.wait_until_started()
        broker.wait_until("readiness", lambda: any(is_ready(f"{scheme}://{address}") for scheme in ("http", "https")))
        yield address
        assert broker.stop() == 0


def request(user, url, *options):
    """Returns the status, which is 0 without a response, and the body."""
    command = ["curl", "-q", "--silent", "--noproxy", "*", "--max-time", "60", "--write-out", "%{http_code}"]
    output = subprocess.run([*command, *options, url], capture_output=True, text=True, cwd="/", **as_user(user)).stdout
    return int(output[-3:]), output[:-3]


def is_ready(url):
    return request(ROOT, f"{url}/ready", "--insecure")[0] == 200


def expect(url, admitted, *options):
    """Checks that only the users in `admitted` get the pages, and that all users get the probes."""
    for user in USERS:
        statuses = [request(user, url + path, *options)[0] for path in PAGES + PROBES]
        # A single node objects to a rolling restart.
        assert statuses == ([200, 409] if user in admitted else [401, 401]) + [200, 200], user
        assert ("corelog_ready 1" in request(user, f"{url}/metrics", *options)[1]) == (user in admitted)


@pytest.mark.parametrize("flags", [f"{LOGINS} {AUTHORIZER}", f"{OPEN} {AUTHORIZER}"], ids=["logins-and-acls", "acls"])
def test_own_user_only(address):
    expect(f"http://{address}", [ROOT, OWNER])
    assert "--metrics-auth" in request(OTHER, f"http://{address}/metrics")[1]


@pytest.mark.parametrize("flags", [TLS_LOGINS], ids=["logins"])
def test_own_user_only_with_tls(folder, address):
    expect(f"http://{address}", [ROOT, OWNER])
    expect(f"https://{address}", [ROOT, OWNER], "--cacert", folder / "ca.pem")


@pytest.mark.parametrize(
    ("scheme", "flags"),
    [("http", f"{LOGINS} {AUTHORIZER} {TOKEN}"), ("https", f"{TLS_LOGINS} {TOKEN}")],
    ids=["http", "https"],
)
def test_metrics_auth(folder, address, scheme):
    trust = ["--cacert", folder / "ca.pem"]
    expect(f"{scheme}://{address}", USERS, *trust, "--oauth2-bearer", (folder / "metrics.token").read_text())
    expect(f"{scheme}://{address}", [], *trust)


@pytest.mark.parametrize("flags", [f"{LOGINS} {AUTHORIZER} --insecure", OPEN], ids=["insecure", "open-node"])
def test_all_users(address):
    expect(f"http://{address}", USERS)
