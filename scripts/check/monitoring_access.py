"""Checks which Unix users can read the metrics on loopback. Needs root. Run it through monitoring.sh.

A node whose clients need a login serves them only to its own user and root. With --metrics-auth, the secret decides.
"""

import contextlib
import os
import secrets
import shutil
import subprocess
import tempfile
from pathlib import Path

from brokers import Broker, exit_on_sigterm, free_port

# These user ids need no account.
USERS = {"root": 0, "the node's user": 61_001, "another user": 61_002}
ROOT, OWNER, OTHER = USERS
PAGES = ["/metrics", "/preflight?restart"]
PROBES = ["/ready", "/live"]
ACLS = "--set authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer"
LOGINS = "--listen SASL_PLAINTEXT://127.0.0.1:0 --scram-users users"
TLS_LOGINS = "--listen SASL_SSL://127.0.0.1:0 --scram-users users --tls-cert certs/node-127.0.0.1.pem"


def as_user(user):
    return {"user": USERS[user], "group": USERS[user], "extra_groups": []}


@contextlib.contextmanager
def node(folder, flags):
    """Yields the HTTP address of a node that runs as OWNER."""
    address = f"127.0.0.1:{free_port()}"
    command = [folder / "corelog", "--dev", "--data-dir", "data", "--http", address, *flags.split()]
    with Broker(command, folder / "node.log", cwd=folder, **as_user(OWNER)) as broker:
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


def expect(state, url, admitted, *options):
    """Checks that only the users in `admitted` get the pages, and that all users get the probes."""
    for user in USERS:
        statuses = [request(user, url + path, *options)[0] for path in PAGES + PROBES]
        print(f"{state}: {user} gets {dict(zip(PAGES + PROBES, statuses, strict=True))}", flush=True)
        # A single node objects to a rolling restart.
        assert statuses == ([200, 409] if user in admitted else [401, 401]) + [200, 200]
        assert ("corelog_ready 1" in request(user, f"{url}/metrics", *options)[1]) == (user in admitted)


def check(folder):
    token = secrets.token_hex(16)
    (folder / "metrics.token").write_text(token)
    (folder / "users").write_text(f"admin={secrets.token_hex(16)}\n")
    cert = [folder / "corelog", "cert", "certs", "--node", "127.0.0.1"]
    subprocess.run(cert, check=True, stdout=subprocess.DEVNULL, cwd=folder, **as_user(OWNER))
    trust = ["--cacert", shutil.copy(folder / "certs" / "ca.pem", folder)]
    (folder / "ca.pem").chmod(0o644)

    for state, flags in {"logins and ACLs": f"{LOGINS} {ACLS}", "ACLs": f"--listen 127.0.0.1:0 {ACLS}"}.items():
        with node(folder, flags) as address:
            expect(state, f"http://{address}", [ROOT, OWNER])
            refusal = request(OTHER, f"http://{address}/metrics")[1]
            assert "--metrics-auth" in refusal, refusal
    print(f"the refusal is: {refusal}", end="")
    with node(folder, TLS_LOGINS) as address:
        expect("logins with TLS", f"http://{address}", [ROOT, OWNER])
        expect("logins with TLS, over https", f"https://{address}", [ROOT, OWNER], *trust)

    for scheme, flags in {"http": f"{LOGINS} {ACLS}", "https": TLS_LOGINS}.items():
        with node(folder, f"{flags} --metrics-auth metrics.token") as address:
            url = f"{scheme}://{address}"
            expect(f"--metrics-auth over {scheme}, with the token", url, USERS, *trust, "--oauth2-bearer", token)
            expect(f"--metrics-auth over {scheme}, without it", url, [], *trust)

    for state, flags in {"--insecure": f"{LOGINS} {ACLS} --insecure", "an open node": "--listen 127.0.0.1:0"}.items():
        with node(folder, flags) as address:
            expect(state, f"http://{address}", USERS)


def main():
    exit_on_sigterm()
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="corelog-monitoring-access-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        os.chown(folder, USERS[OWNER], USERS[OWNER])
        # The build directory may be closed to other users.
        shutil.copyfile(os.environ["BROKER"], folder / "corelog")
        (folder / "corelog").chmod(0o755)
        check(folder)


if __name__ == "__main__":
    main()
