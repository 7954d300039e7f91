"""The checks of deploy.sh, which runs this file in private network, mount and PID namespaces.

    deploy.py WORK DEBIAN_ROOT [CHECK...]

The Compose and Kubernetes checks read the real files and start each container with runc, with the user, environment,
arguments, mounts and seccomp profile that the file gives it. They stand in for the orchestrator: a bridge connects the
containers, and a hosts file replaces DNS.
"""

import contextlib
import ctypes
import json
import multiprocessing
import os
import re
import secrets
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
import traceback
import urllib.error
import urllib.request
from pathlib import Path

import yaml

sys.path.append(str(Path(__file__).resolve().parents[1] / "lib"))
from brokers import TIMEOUT_S, Broker, is_listening, wait_until  # noqa: E402

DEPLOY = Path(__file__).resolve().parents[2] / "server/deploy"
WORK, DEBIAN = Path(sys.argv[1]), Path(sys.argv[2])
PACKAGES = WORK / "packages"
BINARY = PACKAGES / "image/corelog"
SUBNET = "10.92.0"


def run(*words, check=True, **options):
    """Runs a command and returns its standard output."""
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, timeout=3 * TIMEOUT_S, **options)
    assert not check or done.returncode == 0, f"{words} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def succeeds(*words):
    return subprocess.run(list(map(str, words)), capture_output=True, timeout=TIMEOUT_S).returncode == 0


def passed(description):
    print(f"  ok  {description}", flush=True)


def package(extension):
    [path] = PACKAGES.glob(f"*.{extension}")
    return path


class Topic:
    """A topic whose records are consecutive numbers."""

    def __init__(self, address, certificates=None):
        self.count, self.kcat = 0, ["kcat", "-b", address, "-t", "numbers"]
        if certificates:
            key = certificates / "client-admin.pem"
            for setting in ("security.protocol=SSL", f"ssl.ca.location={certificates}/ca.pem", f"ssl.key.location={key}",
                            f"ssl.certificate.location={key}"):
                self.kcat += ["-X", setting]

    def produce(self):
        records = "".join(f"{number}\n" for number in range(self.count, self.count + 100))
        run(*self.kcat, "-P", "-X", "enable.idempotence=true", input=records)
        self.count += 100

    def verify(self):
        assert self.count > 0
        read = run(*self.kcat, "-C", "-q", "-o", "beginning", "-e").split()
        assert sorted(map(int, read)) == list(range(self.count)), f"read {len(read)} of {self.count} records"


def check_lint():
    print(run("lintian", "--allow-root", "--fail-on", "error", package("deb")))
    passed("lintian reports no error")
    run("rpmlint", "--rpmlintrc", DEPLOY / "rpm/corelog.rpmlintrc", package("rpm"))
    passed("rpmlint reports no error")
    run("sha256sum", "--check", "SHA256SUMS", cwd=PACKAGES)
    run("tar", "-xf", package("tar.gz"), "-C", WORK)
    [binary] = WORK.glob("corelog-*/usr/bin/corelog")
    assert ".symtab" not in run("readelf", "--sections", binary) and run(binary, "--version").startswith("corelog ")
    passed("the archive has a stripped binary that runs")
    run("check-jsonschema", "--builtin-schema", "vendor.compose-spec", DEPLOY / "container/compose.yaml")
    passed("compose.yaml matches the Compose schema")
    kustomization = yaml.safe_load((DEPLOY / "kubernetes/kustomization.yaml").read_text())
    for name in kustomization["resources"]:
        assert " passed for resource " in run("kubernetes-validate", "--strict", DEPLOY / "kubernetes" / name)
    passed("the manifests match the Kubernetes schemas")
    assert kustomization["images"][0]["newTag"] == run(BINARY, "--version").split()[1]
    passed("the manifests name the current version")


# --- packages
@contextlib.contextmanager
def boot(root):
    """Boots `root` in this network namespace. Yields a function that runs a shell command in it."""
    with open(WORK / "console.log", "w") as console:
        nspawn = subprocess.Popen(
            ["systemd-nspawn", "--boot", "--quiet", "--register=no", "--keep-unit", "--console=pipe", "-D", root],
            stdin=subprocess.DEVNULL, stdout=console, stderr=console)

    def find_init():
        assert nspawn.poll() is None, (WORK / "console.log").read_text()
        children = Path(f"/proc/{nspawn.pid}/task/{nspawn.pid}/children").read_text().split()
        return next((pid for pid in children if Path(f"/proc/{pid}/root/run/systemd/private").exists()), None)

    init = wait_until("systemd runs", find_init)

    def shell(command, check=True):
        return run("nsenter", "--target", init, "--all", "env", "-i", "PATH=/usr/sbin:/usr/bin", "sh", "-ec", command,
                   check=check)

    try:
        shell("systemctl is-system-running --wait", check=False)
        yield shell
    except BaseException:
        print(shell("journalctl --no-pager -n 60 -u corelog", check=False))
        raise
    finally:
        nspawn.terminate()
        nspawn.wait(TIMEOUT_S)


def freeze_thread(name):
    """Stops one thread of the only broker, as a hung core would be, until the process is killed."""
    ptrace_seize, ptrace_interrupt, wait_all = 0x4206, 0x4207, 0x40000000
    # The kernel's io_uring workers can have the same name, and are started later.
    thread = min(int(it.parent.name) for it in Path("/proc").glob("[0-9]*/task/*/comm") if it.read_text().strip() == name)
    libc = ctypes.CDLL(None)
    assert libc.ptrace(ptrace_seize, thread, None, None) == 0 and libc.ptrace(ptrace_interrupt, thread, None, None) == 0
    while os.WIFSTOPPED(os.waitpid(thread, wait_all)[1]):
        pass


def check_deb():
    root = WORK / "deb-root"
    run("cp", "-a", DEBIAN, root)
    shutil.copy(package("deb"), root / "corelog.deb")
    config = root / "etc/corelog/corelog.toml"
    with boot(root) as shell:
        def show(name):
            return shell(f"systemctl show --value -p {name} corelog")

        shell("dpkg -i /corelog.deb")
        assert (show("ActiveState"), show("UnitFileState")) == ("inactive", "disabled")
        passed("the package installs on Debian 12 and does not start the service")
        assert shell("systemd-analyze verify /lib/systemd/system/corelog.service 2>&1") == ""
        shell("systemd-analyze security --threshold=20 corelog")
        passed("systemd-analyze verify is silent, and the exposure level is at most 2.0")
        assert "--data-dir" in shell("man corelog") and "--bootstrap-server" in shell("man corelog-cluster-status")
        shell("bash -c '. /usr/share/bash-completion/completions/corelog && complete -p corelog'")
        passed("the manual pages render, and bash loads the completions")

        shipped = config.read_text()
        config.write_text(shipped + 'node-id = 1\ncontrollers = "1@127.0.0.1:9093,2@127.0.0.2:9093"\ncores = "0"\n')
        shell("systemctl start --no-block corelog")
        wait_until("the node waits for its peer", lambda: is_listening(9093))
        assert "waiting for the controllers" in show("StatusText")
        assert (show("ActiveState"), show("TimeoutStartUSec")) == ("activating", "infinity")
        peer = Broker(
            [BINARY, "--node-id=2", "--controllers=1@127.0.0.1:9093,2@127.0.0.2:9093", "--listen=127.0.0.2:9092",
             "--http=off", "--cores=0", "--memory=128MiB", f"--data-dir={WORK}/peer"], WORK / "peer.log").start()
        wait_until("the service is active", lambda: show("ActiveState") == "active")
        shell("systemctl stop corelog && rm -r /var/lib/corelog/*")
        peer.kill()
        passed("the unit stays in `activating`, without a timeout, until the other voter starts")

        config.write_text(shipped)
        shell("systemctl enable --now corelog")
        topic, pid = Topic("127.0.0.1:9092"), show("MainPID")
        topic.produce()
        topic.verify()
        assert shell(f"stat -c %U /proc/{pid}") == "corelog"
        assert shell("stat -c %U:%G:%a /var/lib/corelog /etc/corelog").split() == ["corelog:corelog:700", "root:corelog:750"]
        passed("the shipped configuration serves clients as the user corelog")

        config.write_text(shipped + 'log_level = "warn"\n')
        assert shell("systemctl reload corelog || echo refused") == "refused"
        config.write_text(shipped + 'log-level = "warn"\n')
        shell("systemctl reload corelog")
        wait_until("the level changes", lambda: "the log level is warn" in shell("journalctl -u corelog"))
        passed("a reload applies the log level, and fails if the file is invalid")

        shell("dpkg -i /corelog.deb")
        assert show("MainPID") == pid and "warn" in config.read_text()
        passed("an upgrade keeps the configuration and does not restart the node")

        drop_in = root / "etc/systemd/system/corelog.service.d/test.conf"
        drop_in.parent.mkdir()
        drop_in.write_text("[Service]\nWatchdogSec=4\n")
        shell("systemctl daemon-reload && systemctl restart corelog")
        time.sleep(10)
        assert (show("NRestarts"), show("ActiveState")) == ("0", "active"), "the watchdog killed a healthy node"
        freezer = multiprocessing.get_context("fork").Process(target=freeze_thread, args=["shard-0"], daemon=True)
        freezer.start()
        wait_until("systemd restarts the node", lambda: (show("NRestarts"), show("ActiveState")) == ("1", "active"))
        assert "Watchdog timeout" in shell("journalctl -u corelog")
        topic.verify()
        passed("the watchdog leaves a healthy node alone, and restarts a node with one hung core")

        shell("dpkg --purge corelog")
        assert not is_listening(9092) and not (root / "usr/bin/corelog").exists() and not config.exists()
        shell("dpkg -i /corelog.deb && systemctl start corelog")
        topic.verify()
        passed("a purge stops the node and keeps the data")


def check_rpm():
    root = WORK / "rpm-root"
    run("cp", "-a", DEBIAN, root)
    topic = Topic("127.0.0.1:9092")
    for is_first in (True, False):
        # Debian's packages are not in the RPM database.
        run("rpm", "--root", root, "--install", "--nodeps", package("rpm"))
        with boot(root) as shell:
            shell("systemctl start corelog")
            assert shell("stat -c %U /proc/$(systemctl show --value -p MainPID corelog)") == "corelog"
            if is_first:
                topic.produce()
            topic.verify()
        run("rpm", "--root", root, "--erase", "corelog")
        assert not (root / "usr/bin/corelog").exists()
    passed("the package installs, serves clients as the user corelog, and keeps the data when it is removed")


# --- containers
def image_config():
    return json.loads((WORK / "image.json").read_text())["OCIv1"]["config"]


def seccomp_profile(path=DEPLOY / "container/seccomp.json"):
    return json.loads(path.read_text())


def volume(name, owner="10001:10001", mode="700"):
    """Returns a directory that is created at its first use. The defaults are those of /var/lib/corelog in the image."""
    path = WORK / "volumes" / name
    if not path.exists():
        path.mkdir(parents=True)
        run("chown", owner, path)
        run("chmod", mode, path)
    return path


class Container:
    """The image's entry point, without capabilities, on a read-only root and with its own address."""

    all = []

    def __init__(self, name, *, mounts, seccomp, args=(), env=None, user=None, aliases=()):
        self.name, self.process, self.bundle = name, None, WORK / "bundles" / name
        self.address = f"{SUBNET}.{len(Container.all) + 2}"
        link = f"veth{len(Container.all)}"
        Container.all.append(self)
        run("ip", "netns", "add", name)
        run("ip", "link", "add", link, "up", "master", "bridge0", "type", "veth", "peer", "eth0", "netns", name)
        run("ip", "-n", name, "-batch", "-", input=f"addr add {self.address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n")
        with open(WORK / "hosts", "a") as hosts:
            print(self.address, name, *aliases, file=hosts)

        image = image_config()
        uid, gid = user or map(int, image["User"].split(":"))
        assert uid != 0
        variables = dict(it.split("=", 1) for it in image["Env"]) | (env or {})
        binds = [(WORK / "hosts", "/etc/hosts", "ro"), *mounts]
        self.bundle.mkdir(parents=True)
        (self.bundle / "config.json").write_text(json.dumps({
            "ociVersion": "1.0.2",
            "root": {"path": str((WORK / "image").resolve()), "readonly": True},
            "process": {
                "user": {"uid": uid, "gid": gid},
                "args": image["Entrypoint"] + list(args),
                "env": [f"{key}={value}" for key, value in variables.items()],
                "cwd": image["WorkingDir"],
                "capabilities": {},
                "noNewPrivileges": True,
                "rlimits": [{"type": "RLIMIT_MEMLOCK", "soft": 8 << 20, "hard": 8 << 20}],
            },
            "mounts": [
                {"destination": "/proc", "type": "proc", "source": "proc"},
                {"destination": "/dev", "type": "tmpfs", "source": "tmpfs"},
                {"destination": "/sys", "type": "sysfs", "source": "sysfs", "options": ["ro"]},
                *({"destination": to, "source": str(source), "options": ["bind", mode]} for source, to, mode in binds),
            ],
            "linux": {
                "namespaces": [{"type": kind} for kind in ("pid", "mount", "ipc", "uts")]
                + [{"type": "network", "path": f"/run/netns/{name}"}],
                "seccomp": seccomp,
            },
        }))

    def runc(self, command, *words):
        return ["runc", "--root", WORK / "runc", command, f"corelog-check-{self.name}", *words]

    def start(self):
        # Two CPUs at most, in place of the CPU quota.
        cpus = ",".join(map(str, sorted(os.sched_getaffinity(0))[:2]))
        with open(self.bundle / "log", "a") as log:
            self.process = subprocess.Popen(["taskset", "-c", cpus, *self.runc("run")], cwd=self.bundle,
                                            stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        return self

    def log(self):
        return (self.bundle / "log").read_text()

    def wait(self):
        return self.process.wait(TIMEOUT_S)

    def wait_for_log(self, words):
        wait_until(f"{self.name} logs '{words}'", lambda: words in self.log() or self.process.poll() is not None)
        assert words in self.log()

    def stop(self):
        run(*self.runc("kill", "TERM"))
        assert self.wait() == 0


def check_image():
    def container(name, seccomp=None, **options):
        mounts = [(volume(name), "/var/lib/corelog", "rw")]
        return Container(name, mounts=mounts, seccomp=seccomp or seccomp_profile(), **options).start()

    assert run("stat", "-c", "%u:%g:%a", WORK / "image/var/lib/corelog") == "10001:10001:700"
    node = container("default")
    node.wait_for_log("listening on 127.0.0.1:9092, data in /var/lib/corelog,")
    status = run(*node.runc("exec", "cat", "/proc/1/status"))
    for line in (r"Name:\s+corelog", r"Uid:\s+10001\s", r"Seccomp:\s+2", r"CapEff:\s+0+\n"):
        assert re.search(line, status), f"{line} is not in {status}"
    run(*node.runc("exec", "corelog", "cluster", "status"))
    assert not succeeds(*node.runc("exec", "unshare", "--user", "true"))
    listeners = run("ip", "netns", "exec", node.name, "ss", "-Hltn").splitlines()
    assert listeners and all(line.split()[3].startswith("127.0.0.1:") for line in listeners), listeners
    run(*node.runc("kill", "HUP"))
    node.wait_for_log("after SIGHUP")
    node.stop()
    passed("the entry point runs without root under the seccomp profile, listens only on loopback, and handles signals")

    exposed = {"CORELOG_LISTEN": "0.0.0.0:9092", "CORELOG_ADVERTISE": "insecure:9092"}
    node = container("exposed", env=exposed)
    assert node.wait() == 1 and "--insecure" in node.log()
    node = container("insecure", env=exposed | {"CORELOG_INSECURE": "true"})
    node.wait_for_log("listening on")
    topic = Topic("insecure:9092")
    topic.produce()
    topic.verify()
    node.stop()
    passed("a plaintext listener beyond loopback needs CORELOG_INSECURE")

    kafka = {"KAFKA_NODE_ID": "1", "KAFKA_PROCESS_ROLES": "broker,controller", "CLUSTER_ID": "from-compose",
             "KAFKA_CONTROLLER_QUORUM_VOTERS": "1@kafka:9093", "KAFKA_CONTROLLER_LISTENER_NAMES": "CONTROLLER",
             "KAFKA_LISTENERS": "PLAINTEXT://:9092,CONTROLLER://:9093", "KAFKA_LOG_DIRS": "/var/lib/kafka/data",
             "KAFKA_ADVERTISED_LISTENERS": "PLAINTEXT://kafka:9092", "CORELOG_INSECURE": "true"}
    assert run("stat", "-c", "%u:%g", WORK / "image/var/lib/kafka/data") == "10001:10001"
    mounts = [(volume("kafka"), "/var/lib/kafka/data", "rw")]
    node = Container("kafka", mounts=mounts, seccomp=seccomp_profile(), env=kafka).start()
    node.wait_for_log("cluster from-compose")
    topic = Topic("kafka:9092")
    topic.produce()
    topic.verify()
    node.stop()
    passed("the variables of Apache Kafka's image configure the node")

    blocked = seccomp_profile() | {"defaultErrnoRet": 1}
    blocked["syscalls"] = [rule for rule in blocked["syscalls"] if "io_uring_setup" not in rule["names"]]
    blocked["syscalls"].append({"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": 38})
    node = container("blocked", blocked)
    assert node.wait() == 1 and "seccomp profile" in node.log()
    passed("under a profile that blocks io_uring, the node exits and names the remedy")


def publish_port(port, target):
    """Forwards connections from a loopback port to the address `target`."""
    def copy(source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def accept(server):
        while True:
            client, _ = server.accept()
            with contextlib.suppress(OSError):
                node = socket.create_connection(target)
                for pair in ((client, node), (node, client)):
                    threading.Thread(target=copy, args=pair, daemon=True).start()

    threading.Thread(target=accept, args=[socket.create_server(("127.0.0.1", port))], daemon=True).start()


def check_compose():
    services = yaml.safe_load((DEPLOY / "container/compose.yaml").read_text())["services"]

    def container(name):
        service = services[name]
        mounts = [(it + ":rw").split(":")[:3] for it in service["volumes"]]
        [profile] = [it.removeprefix("seccomp=") for it in service["security_opt"] if it.startswith("seccomp=")]
        created = Container(name, args=service.get("command", []), env=service.get("environment"),
                            mounts=[(volume(source), to, mode) for source, to, mode in mounts],
                            seccomp=seccomp_profile(DEPLOY / "container" / profile))
        for _, outer, inner in (it.split(":") for it in service.get("ports", [])):
            publish_port(int(outer), (created.address, int(inner)))
        return created

    certificates, nodes = container("certificates"), [container(f"node{number}") for number in (1, 2, 3)]
    topic = Topic("localhost:19092", volume("certificates"))
    for _ in range(2):
        assert certificates.start().wait() == 0
        for node in nodes:
            node.start()
        for node in nodes:
            test = services[node.name]["healthcheck"]["test"][1:]
            wait_until(f"{node.name} is healthy", lambda: succeeds(*node.runc("exec", *test)))
        topic.produce()
        topic.verify()
        assert len(json.loads(run(*nodes[0].runc("exec", "corelog", "cluster", "status", "--json")))["nodes"]) == 3
        without_certificate = ["-X", "security.protocol=SSL", "-X", f"ssl.ca.location={volume('certificates')}/ca.pem"]
        assert not succeeds("kcat", "-L", "-m", "2", "-b", "localhost:19092", *without_certificate)
        for node in nodes:
            node.stop()
    passed("the nodes become healthy, serve only clients with a certificate, and keep the data across a restart")


def check_kubernetes():
    def manifest(name):
        return yaml.safe_load((DEPLOY / "kubernetes" / f"{name}.yaml").read_text())

    stateful_set, service, monitor = manifest("statefulset"), manifest("service"), manifest("pod-monitor")["spec"]
    template = stateful_set["spec"]["template"]
    pod, labels = template["spec"], template["metadata"]["labels"]
    [spec] = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in spec["ports"]}
    selectors = [it["selector"]["matchLabels"] for it in (stateful_set["spec"], manifest("disruption-budget")["spec"], monitor)]
    assert all(selector == labels for selector in [service["spec"]["selector"], *selectors])
    assert stateful_set["spec"]["serviceName"] == service["metadata"]["name"] and service["spec"]["clusterIP"] == "None"
    assert stateful_set["spec"]["podManagementPolicy"] == "Parallel" and service["spec"]["publishNotReadyAddresses"]
    passed("the selectors match, pods start in parallel, and addresses that are not ready are published")

    # The secret, as deployment.md creates it.
    domain, certificates = f"{service['metadata']['name']}.streaming.svc", WORK / "certs"
    names = [f"{stateful_set['metadata']['name']}-{index}" for index in range(stateful_set["spec"]["replicas"])]
    run(BINARY, "cert", certificates, "--client=admin", "--node", ",".join([domain, *(f"{it}.{domain}" for it in names)]))
    group = pod["securityContext"]["fsGroup"]
    secret = volume("secret", f"0:{group}", "755")
    shutil.copy(certificates / "ca.pem", secret)
    shutil.copy(certificates / f"node-{domain}.pem", secret / "node.pem")
    (secret / "metrics.token").write_text(secrets.token_hex(16) + "\n")
    [mode] = [it["secret"]["defaultMode"] for it in pod["volumes"] if "secret" in it]
    for path in secret.iterdir():
        os.chown(path, 0, group)
        path.chmod(mode)
    config_map = volume("config-map", "0:0", "755")
    run("install", "-m644", DEPLOY / "kubernetes/corelog.toml", config_map)

    def claim(name):
        return volume(f"data-{name}", f"0:{group}", "2775")

    def container(index, name):
        fields = {"metadata.name": name, "metadata.namespace": "streaming",
                  "metadata.labels['apps.kubernetes.io/pod-index']": str(index)}
        # The limits, which the node would read from its cgroup.
        env = {"CORELOG_MEMORY": "256MiB"}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], text)

        for it in spec["env"]:
            env[it["name"]] = expand(it["value"]) if "value" in it else fields[it["valueFrom"]["fieldRef"]["fieldPath"]]
        sources = {"data": claim(name), "config": config_map, "tls": secret}
        mounts = [(sources[it["name"]], it["mountPath"], "ro" if it.get("readOnly") else "rw") for it in spec["volumeMounts"]]
        user = [pod["securityContext"][key] for key in ("runAsUser", "runAsGroup")]
        return Container(name, args=map(expand, spec["args"]), env=env, mounts=mounts, user=user,
                         seccomp=seccomp_profile(), aliases=[f"{name}.{domain}", domain])

    def get(url, context, headers=None):
        """Returns the status and body of the response, or status 0 if the request failed."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        try:
            with opener.open(urllib.request.Request(url, headers=headers or {}), timeout=10) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError:
            return 0, ""

    def probe(node, kind):
        """Like the kubelet, sends no credentials and does not verify the certificate."""
        assert node.process.poll() is None, f"{node.name} has exited"
        request = spec[f"{kind}Probe"]["httpGet"]
        url = f"{request['scheme'].lower()}://{node.address}:{ports[request['port']]}{request['path']}"
        return get(url, ssl._create_unverified_context())[0]

    def wait_until_ready(node):
        wait_until(f"{node.name} is ready", lambda: probe(node, "readiness") == 200)

    nodes = [container(index, name) for index, name in enumerate(names)]
    nodes[0].start()
    wait_until("the startup probe succeeds", lambda: probe(nodes[0], "startup") == 200)
    assert (probe(nodes[0], "liveness"), probe(nodes[0], "readiness")) == (200, 503)
    passed("a pod that waits for the other voters is live, but not ready")
    for node in nodes[1:]:
        node.start()
    for node in nodes:
        wait_until_ready(node)
    topic = Topic(",".join(f"{name}.{domain}:{ports['kafka']}" for name in names), certificates)
    topic.produce()
    topic.verify()
    passed("the pods form a cluster and serve clients")

    [endpoint] = monitor["podMetricsEndpoints"]
    with open(WORK / "hosts", "a") as hosts:
        print(nodes[0].address, endpoint["tlsConfig"]["serverName"], file=hosts)
    url = f"{endpoint['scheme']}://{endpoint['tlsConfig']['serverName']}:{ports[endpoint['port']]}{endpoint['path']}"
    context = ssl.create_default_context(cafile=secret / endpoint["tlsConfig"]["ca"]["secret"]["key"])
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    token = (secret / endpoint["authorization"]["credentials"]["key"]).read_text().strip()
    assert "corelog_ready 1" in get(url, context, {"Authorization": f"Bearer {token}"})[1] and get(url, context)[0] == 401
    passed("the settings of the PodMonitor can read the metrics, which need the token")

    for loses_volume in (False, True):
        for node in reversed(nodes):
            node.stop()
            if loses_volume:
                shutil.rmtree(claim(node.name))
                claim(node.name)
            topic.produce()
            wait_until_ready(node.start())
        topic.verify()
        passed(f"a rolling restart {'onto empty volumes ' * loses_volume}that waits for the readiness probe loses no record")
    for node in nodes:
        node.stop()
        assert all(isinstance(json.loads(line), dict) for line in node.log().splitlines())
    passed("every line of output is JSON")


def main():
    checks = {name.removeprefix("check_"): check for name, check in globals().items() if name.startswith("check_")}
    selected = sys.argv[3:] or list(checks)
    if unknown := set(selected) - set(checks):
        sys.exit(f"unknown check {', '.join(unknown)}; expected one of: {', '.join(checks)}")
    (WORK / "hosts").write_text("127.0.0.1 localhost\n")
    (WORK / "hosts").chmod(0o644)
    run("mount", "--bind", WORK / "hosts", "/etc/hosts")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "-batch", "-", input=f"link set lo up\nlink add bridge0 up type bridge\naddr add {SUBNET}.1/24 dev bridge0\n")
    failed = []
    for name in selected:
        print(name, flush=True)
        first = len(Container.all)
        try:
            checks[name]()
        except Exception:
            failed.append(name)
            traceback.print_exc(file=sys.stdout)
            for container in (it for it in Container.all[first:] if it.process):
                print(f"--- {container.name}", *container.log().splitlines()[-25:], sep="\n")
                run(*container.runc("kill", "KILL"), check=False)
                container.wait()
    print(f"deploy: FAILED: {', '.join(failed)}" if failed else "deploy: passed")
    sys.exit(bool(failed))


main()
