"""Builds the packages and the container image, and tests everything in server/deploy without Docker or Kubernetes.

Needs a Debian host and micromamba. Nothing is installed on the host except the test tools. The check of the image
starts its containers with runc, on a bridge. The examples use Podman, which also runs runc.

The packages have BROKER and LOADGEN, or else a new static build. RELEASE names an output directory of
scripts/release.sh, whose packages and image to test instead.
"""

import contextlib
import ctypes
import functools
import json
import multiprocessing
import os
import platform
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path
from unittest import mock

import pytest
import sandbox
import tools
import yaml
from brokers import TIMEOUT_S, Broker, is_listening, wait_until
from checked_producer import CheckedProducer
from tools import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(900, func_only=True)]

DEPLOY = ROOT / "server/deploy"
CHART = DEPLOY / "helm"
# Not in /tmp, which may be a tmpfs without direct I/O.
WORK = Path(f"/var/tmp/corelog-deploy.{os.getpid()}")
PACKAGES = WORK / "packages"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
BINARY = PACKAGES / f"image/root-{ARCHITECTURE}/usr/bin/corelog"
IMAGE = "localhost/corelog"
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
    architecture = ARCHITECTURE if extension == "deb" else platform.machine()
    [path] = PACKAGES.glob(f"*{architecture}.{extension}")
    return path


@pytest.fixture(scope="module", autouse=True)
def packages():
    tools.debian("rpmbuild:rpm", "strip:binutils")
    (PACKAGES / "image").mkdir(parents=True)
    try:
        if release := os.environ.get("RELEASE"):
            shutil.copytree(release, PACKAGES, dirs_exist_ok=True)
            [context] = PACKAGES.glob("corelog-*-image.tar.gz")
            run("tar", "-xf", context, "--strip-components=1", "-C", PACKAGES / "image")
        else:
            sandbox.build_packages(PACKAGES)
        yield
    finally:
        run("rm", "-rf", "--one-file-system", WORK)


@pytest.fixture(scope="module")
def debian():
    tools.debian("systemd-nspawn:systemd-container")
    return sandbox.debian_root("systemd", "dbus", "man-db")


@pytest.fixture(scope="module")
def image(debian):
    tools.debian("buildah:buildah", "podman:podman", "/usr/lib/podman/netavark:netavark", "iptables:iptables",
                 "/usr/lib/podman/aardvark-dns:aardvark-dns", "runc:runc")
    # The module from which Docker takes its default seccomp profile.
    module = json.loads(run("go", "mod", "download", "-json", "github.com/moby/profiles/seccomp@v0.3.0", cwd=WORK))
    shutil.copy(Path(module["Dir"], "default.json"), WORK / "docker-seccomp.json")
    storage = f'[storage]\ndriver = "overlay"\ngraphroot = "{WORK}/storage"\nrunroot = "{WORK}/run"\n'
    (WORK / "storage.conf").write_text(storage)
    # The base image is the Debian root, so that no registry is needed.
    script = f"""base=$(buildah from scratch)
        buildah add "$base" "$0" /
        buildah commit --rm "$base" localhost/debian-base
        buildah build --isolation chroot --build-arg BASE=localhost/debian-base --tag {IMAGE} {PACKAGES}/image"""
    with mock.patch.dict(os.environ, CONTAINERS_STORAGE_CONF=str(WORK / "storage.conf")):
        run("unshare", "--mount", "bash", "-ec", script, debian, stdin=subprocess.DEVNULL)
        yield


@pytest.fixture
def host(isolated):
    """Gives the check its own /etc/hosts and /run, and a bridge."""
    (WORK / "hosts").write_text("127.0.0.1 localhost\n")
    (WORK / "hosts").chmod(0o644)
    run("mount", "--bind", WORK / "hosts", "/etc/hosts")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "-batch", "-", input=f"link add bridge0 up type bridge\naddr add {SUBNET}.1/24 dev bridge0\n")


def numbers(address):
    return CheckedProducer({"bootstrap.servers": address, "log_level": 0}, "numbers", partitions=1)


def assert_serves(address="localhost:9092"):
    with numbers(address) as topic:
        topic.write(100)
        topic.verify()


def test_lint():
    tools.debian("lintian:lintian", "rpmlint:rpmlint")
    print(run("lintian", "--allow-root", "--fail-on", "error", package("deb")))
    passed("lintian reports no error")
    # The filter for static binaries is unused if BINARY is dynamic.
    run("rpmlint", "--ignore-unused-rpmlintrc", "--rpmlintrc", DEPLOY / "rpm/corelog.rpmlintrc", package("rpm"))
    passed("rpmlint reports no error")
    run("sha256sum", "--check", "SHA256SUMS", cwd=PACKAGES)
    run("tar", "-xf", package("tar.gz"), "-C", WORK)
    [archive] = WORK.glob("corelog-*")
    run("dpkg-deb", "--extract", package("deb"), WORK / "deb-files")
    # Container images of RPM distributions install no documentation.
    run("rpm", "--root", WORK / "rpm-files", "--install", "--nodeps", "--noscripts", "--excludedocs", package("rpm"))
    for root in (archive, WORK / "deb-files", WORK / "rpm-files", BINARY.parents[2]):
        for program in ("corelog", "loadgen"):
            binary = root / "usr/bin" / program
            assert ".symtab" not in run("readelf", "--sections", binary)
            assert run(binary, "--version").startswith(program)
        [licenses] = root.glob("usr/share/*/corelog/THIRD-PARTY-LICENSES")
        # The owners of liburing, zstd, mimalloc, AWS-LC, Preact, a crate that only loadgen has, and Rust's library.
        for words in ("Jens Axboe", "Meta Platforms", "Daan Leijen", "Amazon.com", "Jason Miller", "Hao Hou",
                      "Copyrights in the Rust Standard Library"):
            assert words in licenses.read_text(), f"{licenses} does not mention {words}"
    passed("every package has corelog and loadgen, stripped, and the license texts")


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


def freeze_thread(root, name):
    """Stops one thread of the broker in `root`, as a hung core would be, until the process is killed."""
    ptrace_seize, ptrace_interrupt, wait_all = 0x4206, 0x4207, 0x40000000
    # The kernel's io_uring workers can have the same name, and are started later.
    threads = run("ps", "--no-headers", "-eL", "-o", "tid,comm").splitlines()
    named = [int(tid) for tid, comm in (it.split(maxsplit=1) for it in threads) if comm == name]
    thread = min(it for it in named if succeeds("test", f"/proc/{it}/root/usr", "-ef", root / "usr"))
    libc = ctypes.CDLL(None)
    assert libc.ptrace(ptrace_seize, thread, None, None) == 0 and libc.ptrace(ptrace_interrupt, thread, None, None) == 0
    while os.WIFSTOPPED(os.waitpid(thread, wait_all)[1]):
        pass


def test_deb(debian, host, cleanup):
    root = WORK / "deb-root"
    run("cp", "-a", debian, root)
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
        peer = cleanup.enter_context(Broker(
            [BINARY, "--node-id=2", "--controllers=1@127.0.0.1:9093,2@127.0.0.2:9093", "--listen=127.0.0.2:9092",
             "--http=off", "--cores=0", "--memory=128MiB", f"--data-dir={WORK}/peer"], WORK / "peer.log"))
        wait_until("the service is active", lambda: show("ActiveState") == "active")
        shell("systemctl stop corelog && rm -r /var/lib/corelog/*")
        peer.kill()
        passed("the unit stays in `activating`, without a timeout, until the other voter starts")

        config.write_text(shipped)
        shell("systemctl enable --now corelog")
        pid = show("MainPID")
        topic = cleanup.enter_context(numbers("127.0.0.1:9092"))
        topic.write(100)
        topic.verify()
        assert shell(f"stat -c %U /proc/{pid}") == "corelog"
        assert shell("stat -c %U:%G:%a /var/lib/corelog /etc/corelog").split() == [
            "corelog:corelog:700",
            "root:corelog:750",
        ]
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

        assert show("OOMPolicy") == "continue"
        passed("systemd keeps the service if a schema worker is killed for its memory")

        drop_in = root / "etc/systemd/system/corelog.service.d/test.conf"
        drop_in.parent.mkdir()
        drop_in.write_text("[Service]\nWatchdogSec=4\n")
        shell("systemctl daemon-reload && systemctl restart corelog")
        time.sleep(10)
        assert (show("NRestarts"), show("ActiveState")) == ("0", "active"), "the watchdog killed a healthy node"
        multiprocessing.get_context("fork").Process(target=freeze_thread, args=[root, "shard-0"], daemon=True).start()
        wait_until("systemd restarts the node", lambda: (show("NRestarts"), show("ActiveState")) == ("1", "active"))
        assert "Watchdog timeout" in shell("journalctl -u corelog")
        topic.verify()
        passed("the watchdog leaves a healthy node alone, and restarts a node with one hung core")

        shell("dpkg --purge corelog")
        assert not is_listening(9092) and not (root / "usr/bin/corelog").exists() and not config.exists()
        shell("dpkg -i /corelog.deb && systemctl start corelog")
        topic.verify()
        passed("a purge stops the node and keeps the data")


def tutorial_script():
    """Returns the commands of the getting-started page for a secure cluster, with a load test before the clean-up."""
    page = (ROOT / "server/docs/getting-started.md").read_text()
    section = page.split("\n## Run a secure cluster on one machine\n")[1].split("\n## ")[0]
    *steps, clean_up = re.findall(r"^```sh\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    # `cluster status` fails while a node starts or catches up. A reader would repeat the command.
    steps = [step.replace("corelog cluster status", "retry corelog cluster status") for step in steps]
    prelude = """
        trap 'tail -n 20 node?.log >&2' ERR
        retry() { for _ in {1..30}; do "$@" && return; sleep 1; done; "$@"; }"""
    return "\n".join([prelude, *steps, "loadgen run --duration 5s --rate 1000", clean_up])


def test_tutorial(debian, host):
    root = WORK / "tutorial-root"
    run("cp", "-a", debian, root)
    shutil.copy(package("deb"), root / "corelog.deb")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    (root / "tutorial.sh").write_text(tutorial_script())
    (root / "tutorial.sh").chmod(0o644)
    with boot(root) as shell:
        shell("dpkg -i /corelog.deb && useradd --create-home reader")
        output = shell("runuser --login reader --command 'bash -eE -o pipefail /tutorial.sh'")
        assert output.count("The cluster is healthy: 3 nodes are up") == 2 and "\nhello\nworld" in output, output
        passed("an ordinary user runs the page's secure cluster, replaces a disk, and runs loadgen against the cluster")

        shell("systemctl start corelog && corelog topic create kept && echo hello | corelog topic produce kept")
        shell("dpkg --remove corelog")
        assert not is_listening(9092) and not any((root / "usr/bin" / it).exists() for it in ("corelog", "loadgen"))
        shell("dpkg -i /corelog.deb && systemctl start corelog")
        assert shell("corelog topic consume kept") == "hello"
        passed("a removal stops the service and keeps its data")


def test_rpm(debian, host, cleanup):
    root = WORK / "rpm-root"
    run("cp", "-a", debian, root)
    topic = cleanup.enter_context(numbers("127.0.0.1:9092"))
    for is_first in (True, False):
        # Debian's packages are not in the RPM database.
        run("rpm", "--root", root, "--install", "--nodeps", package("rpm"))
        with boot(root) as shell:
            shell("systemctl start corelog")
            assert shell("stat -c %U /proc/$(systemctl show --value -p MainPID corelog)") == "corelog"
            if is_first:
                topic.write(100)
            topic.verify()
        run("rpm", "--root", root, "--erase", "corelog")
        assert not (root / "usr/bin/corelog").exists()
    passed("the package installs, serves clients as the user corelog, and keeps the data when it is removed")


# --- containers
@functools.cache
def image_config():
    return json.loads(run("buildah", "inspect", "--type", "image", IMAGE))["OCIv1"]["config"]


@functools.cache
def image_root():
    return Path(run("buildah", "mount", run("buildah", "from", "--pull-never", IMAGE)))


def seccomp_profile(path=DEPLOY / "container/seccomp.json"):
    return json.loads(path.read_text())


def docker_profile():
    """Returns Docker's default seccomp profile, with the rules that apply here to a container without capabilities."""
    def applies(rule):
        includes = rule.get("includes", {})
        return ("caps" not in includes and ARCHITECTURE in includes.get("arches", [ARCHITECTURE])
                and ARCHITECTURE not in rule.get("excludes", {}).get("arches", []))

    profile = seccomp_profile(WORK / "docker-seccomp.json")
    return profile | {"syscalls": list(filter(applies, profile["syscalls"]))}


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

    def __init__(self, name, *, mounts, seccomp, args=(), env=None):
        self.name, self.process, self.bundle = name, None, WORK / "bundles" / name
        self.address = f"{SUBNET}.{len(Container.all) + 2}"
        link = f"veth{len(Container.all)}"
        Container.all.append(self)
        run("ip", "netns", "add", name)
        run("ip", "link", "add", link, "up", "master", "bridge0", "type", "veth", "peer", "eth0", "netns", name)
        run(
            "ip",
            "-n",
            name,
            "-batch",
            "-",
            input=f"addr add {self.address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n",
        )
        with open(WORK / "hosts", "a") as hosts:
            print(self.address, name, file=hosts)

        image = image_config()
        uid, gid = map(int, image["User"].split(":"))
        assert uid != 0
        variables = dict(it.split("=", 1) for it in image["Env"]) | (env or {})
        binds = [(WORK / "hosts", "/etc/hosts", "ro"), *mounts]
        self.bundle.mkdir(parents=True)
        (self.bundle / "config.json").write_text(json.dumps({
            "ociVersion": "1.0.2",
            "root": {"path": str(image_root()), "readonly": True},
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
                {"destination": "/dev/shm", "type": "tmpfs", "source": "shm", "options": ["mode=1777"]},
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

    def uses_io_uring(self):
        return "io_uring" in run(*self.runc("exec", "ls", "-l", "/proc/1/fd/"))


@pytest.fixture
def containers(image, host):
    yield
    for container in (it for it in Container.all if it.process):
        print(f"--- {container.name}", *container.log().splitlines()[-25:], sep="\n")
        run(*container.runc("kill", "KILL"), check=False)
        container.wait()


def test_image(containers):
    def container(name, seccomp=None, **options):
        mounts = [(volume(name), "/var/lib/corelog", "rw")]
        return Container(name, mounts=mounts, seccomp=seccomp or seccomp_profile(), **options).start()

    assert run("stat", "-c", "%u:%g:%a", image_root() / "var/lib/corelog") == "10001:10001:700"
    node = container("default")
    node.wait_for_log("listening on 127.0.0.1:9092, data in /var/lib/corelog,")
    status = run(*node.runc("exec", "cat", "/proc/1/status"))
    for line in (r"Name:\s+corelog", r"Uid:\s+10001\s", r"Seccomp:\s+2", r"CapEff:\s+0+\n"):
        assert re.search(line, status), f"{line} is not in {status}"
    assert node.uses_io_uring()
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
    assert_serves("insecure:9092")
    node.stop()
    passed("a plaintext listener beyond loopback needs CORELOG_INSECURE")

    kafka = {"KAFKA_NODE_ID": "1", "KAFKA_PROCESS_ROLES": "broker,controller", "CLUSTER_ID": "from-compose",
             "KAFKA_CONTROLLER_QUORUM_VOTERS": "1@kafka:9093", "KAFKA_CONTROLLER_LISTENER_NAMES": "CONTROLLER",
             "KAFKA_LISTENERS": "PLAINTEXT://:9092,CONTROLLER://:9093", "KAFKA_LOG_DIRS": "/var/lib/kafka/data",
             "KAFKA_ADVERTISED_LISTENERS": "PLAINTEXT://kafka:9092", "CORELOG_INSECURE": "true"}
    assert run("stat", "-c", "%u:%g", image_root() / "var/lib/kafka/data") == "10001:10001"
    mounts = [(volume("kafka"), "/var/lib/kafka/data", "rw")]
    node = Container("kafka", mounts=mounts, seccomp=seccomp_profile(), env=kafka).start()
    node.wait_for_log("cluster from-compose")
    assert_serves("kafka:9092")
    node.stop()
    passed("the variables of Apache Kafka's image configure the node")

    node = container("docker", docker_profile(), env={"CORELOG_INSECURE": "true", "CORELOG_MEMORY": "256MiB"})
    node.wait_for_log("listening on")
    assert not node.uses_io_uring() and node.log().count("--security-opt") == 1
    run(*node.runc("exec", "loadgen", "run", "--duration=1s", "--rate=100"))
    node.stop()
    passed("under Docker's default profile, the node warns once, and serves the image's loadgen without io_uring")

    node = container("blocked", docker_profile(), args=["--io=uring"])
    assert node.wait() == 1 and "seccomp" in node.log()
    passed("with --io uring, the node exits under that profile and names the remedy")

    # One of two controllers, so that the node runs but cannot serve.
    stale = volume("waiting") / "ready.json"
    stale.write_text("{}")
    node = container("waiting", docker_profile(), args=["/etc/kafka/docker/run"], env={
        "CORELOG_NODE_ID": "1", "CORELOG_CONTROLLERS": "1@127.0.0.1:9093,2@127.0.0.1:9094", "CORELOG_MEMORY": "256MiB",
        "CORELOG_READY_FILE": "/var/lib/corelog/ready.json", "KAFKA_NAME-WITH.DASH": "1"})
    node.wait_for_log("bootstrap")
    time.sleep(1)
    assert "RUNNING" not in node.log() and "KAFKA_NAME-WITH.DASH" in node.log()
    node.stop()
    passed("Kafka's start script passes every variable on, and reports no readiness while the node waits")


# --- Podman
@pytest.fixture
def podman(image, host, monkeypatch):
    """Gives Podman runc and Docker's default seccomp profile, and keeps its state in the work directory."""
    (WORK / "containers.conf").write_text(f"""
        [containers]
        seccomp_profile = "{WORK}/docker-seccomp.json"
        log_driver = "k8s-file"
        default_ulimits = ["nofile=4096:4096", "nproc=4096:4096", "memlock=8388608:8388608"]
        http_proxy = false
        base_hosts_file = "none"
        [network]
        network_backend = "netavark"
        network_config_dir = "{WORK}/networks"
        [engine]
        runtime = "runc"
        cgroup_manager = "cgroupfs"
        events_logger = "file"
        lock_type = "file"
    """)
    monkeypatch.setenv("CONTAINERS_CONF", str(WORK / "containers.conf"))


@contextlib.contextmanager
def podman_container(*words):
    """Starts a container with the arguments of `docker run`, and yields its id."""
    container = run("podman", "run", "--detach", "--pull=never", *words)
    try:
        yield container
    except BaseException:
        subprocess.run(["podman", "logs", container])
        raise
    finally:
        run("podman", "rm", "--force", "--volumes", "--time=0", container)


def wait_for_output(container, words):
    def has_output():
        logs = subprocess.run(["podman", "logs", container], capture_output=True, text=True)
        return words in logs.stdout + logs.stderr

    wait_until(f"the container logs '{words}'", has_output, interval_s=0.5)


def test_examples(podman):
    page = (ROOT / "server/docs/testing-applications.md").read_text()
    run("podman", "network", "create", "examples")

    def verify_from_container(address):
        client = ["podman", "run", "--rm", "--interactive", "--network=examples", IMAGE, "topic"]
        run(*client, "create", "greetings", "-b", address)
        run(*client, "produce", "greetings", "-b", address, input="hello\n")
        assert "hello" in run(*client, "consume", "greetings", "-b", address)

    def example(heading, schema):
        [text] = re.findall(rf"^## {heading}\n.*?^```yaml\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
        (WORK / "example.yaml").write_text(text)
        run("check-jsonschema", "--builtin-schema", f"vendor.{schema}", WORK / "example.yaml")
        return yaml.safe_load(text)

    def service(variables, ports, *options):
        options += (*(f"--env={name}={value}" for name, value in variables.items()), *(f"-p={it}" for it in ports))
        return podman_container("--network=examples", "--network-alias=kafka", *options, IMAGE)

    def wait_until_healthy(container):
        wait_until("a healthy container", lambda: succeeds("podman", "healthcheck", "run", container), interval_s=0.5)

    [command] = re.findall(r"^docker run --rm (.*)", page, re.MULTILINE)
    for words in (command, command.replace(" --dev", "")):
        with podman_container(*words.split()) as container:
            wait_for_output(container, "listening on")
            assert_serves()
            assert "numbers" in run("podman", "run", "--rm", "--network=host", IMAGE, "topic", "list")
            run("podman", "stop", "--time=60", container)
            assert run("podman", "wait", container) == "0"
    passed("the `docker run` command serves the host with and without --dev, and the image runs `topic list`")

    compose = example("Docker Compose", "compose-spec")["services"]["kafka"]
    with service(compose["environment"], compose["ports"], "--health-cmd", compose["healthcheck"]["test"]) as container:
        wait_until_healthy(container)
        assert_serves()
        verify_from_container("kafka:19092")
    github = example("GitHub Actions", "github-workflows")["jobs"]["test"]["services"]["kafka"]
    with service(github["env"], github["ports"], *shlex.split(github["options"])) as container:
        wait_until_healthy(container)
        assert_serves()
    [gitlab] = example("GitLab CI", "gitlab-ci")["test"]["services"]
    with service(gitlab["variables"], []) as container:
        wait_for_output(container, "listening on")
        verify_from_container(f"{gitlab['alias']}:{gitlab['variables']['HEALTHCHECK_TCP_PORT']}")
    passed("the examples for Compose, GitHub and GitLab match their schemas, and serve clients")

    # These modules of Testcontainers replace the entry point. .NET ends the advertised listeners with a comma.
    modules = [("sh", "/testcontainers.sh", "root", "", ",", "exec", "Transitioning from RECOVERY to RUNNING"),
               ("bash", "/opt/kafka/testcontainers_start.sh", "10001", "0.0.0.0", "", "", "Kafka Server started")]
    for shell, path, author, host, comma, prefix, awaited in modules:
        variables = {
            "CORELOG_INSECURE": "true", "CLUSTER_ID": "5L6g3nShT-eMCtK--X86sw", "KAFKA_BROKER_ID": "1",
            "KAFKA_LISTENERS": f"PLAINTEXT://{host}:9092,BROKER://{host}:9093,CONTROLLER://{host}:9094",
            "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP": "BROKER:PLAINTEXT,PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "KAFKA_PROCESS_ROLES": "broker,controller", "KAFKA_CONTROLLER_LISTENER_NAMES": "CONTROLLER",
            "KAFKA_CONTROLLER_QUORUM_VOTERS": "1@localhost:9094", "KAFKA_INTER_BROKER_LISTENER_NAME": "BROKER"}
        options = [f"--env={name}={value}" for name, value in variables.items()]
        command = f"while [ ! -f {path} ]; do sleep 0.1; done; {path}"
        with podman_container("-p=32092:9092", f"--entrypoint={shell}", *options, IMAGE, "-c", command) as container:
            listeners = f"PLAINTEXT://127.0.0.1:32092,BROKER://localhost:9093{comma}"
            script = f"#!/bin/bash\nexport KAFKA_ADVERTISED_LISTENERS={listeners}\n{prefix} /etc/kafka/docker/run\n"
            run("podman", "exec", "--interactive", f"--user={author}", container, "sh", "-c",
                f"install /dev/stdin {path}.new && mv {path}.new {path}", input=script)
            wait_for_output(container, awaited)
            assert awaited in run("podman", "logs", container), "the line is not on standard output"
            assert_serves("127.0.0.1:32092")
            assert int(run("podman", "exec", container, "du", "-sm", "/var/lib/corelog").split()[0]) <= 64
    passed("the start scripts of Testcontainers for .NET and Rust start a small broker")


# --- Kubernetes
NAMESPACE = "streaming"
THREE_ADDRESSES = [{"host": f"kafka-{index}.example.org", "port": 31090 + index} for index in range(3)]


def helm(*words, values, **options):
    (WORK / "values.json").write_text(json.dumps(values))
    return run("helm", *words, CHART, "--namespace", NAMESPACE, "--values", WORK / "values.json", **options)


def render(name, values):
    """Returns the objects of a release by kind. A kind has a list, in the order of the names."""
    objects = {}
    for it in filter(None, yaml.safe_load_all(helm("template", name, values=values))):
        objects.setdefault(it["kind"], []).append(it)
    return {kind: sorted(found, key=lambda it: it["metadata"]["name"]) for kind, found in objects.items()}


def test_chart():
    tools.conda("helm", "kubernetes-helm")
    tools.unpack_debian("promtool", "prometheus")
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["appVersion"] == run(BINARY, "--version").split()[1]
    passed("the chart names the current version")
    everything = {
        "name": "n" * 52, "image": {"tag": "1", "pullSecrets": ["registry"]},
        "storage": {"className": "fast", "journalSize": "10Gi", "journalClassName": "faster"},
        "external": {"addresses": THREE_ADDRESSES, "annotations": {"a": "b"}, "loadBalancerSourceRanges": ["::/0"]},
        "seccomp": {"localhostProfile": "corelog.json"}, "env": [{"name": "A", "value": "b"}],
        "envFrom": [{"secretRef": {"name": "s3"}}], "volumes": [{"name": "users", "secret": {"secretName": "users"}}],
        "volumeMounts": [{"name": "users", "mountPath": "/users"}], "serviceAccountName": "s3",
        "antiAffinity": "preferred", "nodeSelector": {"a": "b"}, "tolerations": [{"operator": "Exists"}],
        "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}, "priorityClassName": "high",
        "podAnnotations": {"a": "b"}, "podLabels": {"a": "b"}, "podSecurityContext": {"runAsUser": None},
        "rack": {"nodeLabel": "zone"}, "sasl": {"secretName": "users"}, "initContainers": [{"name": "first"}],
        "pinnedCores": True, "updateStrategy": "OnDelete", "safety": {"allowDegraded": True},
        "metrics": {"dashboard": {"enabled": True}}}
    manifests = []
    for values in ({}, {"nodes": 1, "tls": {"enabled": False}}, everything):
        helm("lint", "--strict", values=values)
        manifests.append(helm("template", "corelog", values=values))
    (WORK / "manifests.yaml").write_text("\n".join(manifests))
    assert " passed for resource " in run("kubernetes-validate", "--strict", WORK / "manifests.yaml")
    passed("helm lint passes, and the objects match the Kubernetes schemas")

    def pod_template(values):
        return render("corelog", values)["StatefulSet"][0]["spec"]["template"]

    assert pod_template({}) == pod_template({"nodes": 4}) != pod_template({"config": {"num.partitions": 2}})
    passed("a change of the configuration restarts the pods, and a further broker does not")

    objects = render("corelog", {"storage": {"className": "fast", "journalSize": "10Gi"}})
    spec = objects["StatefulSet"][0]["spec"]
    claim = spec["volumeClaimTemplates"][1]
    assert (claim["spec"]["resources"]["requests"]["storage"], claim["spec"]["storageClassName"]) == ("10Gi", "fast")
    mounts = {it["name"]: it["mountPath"] for it in spec["template"]["spec"]["containers"][0]["volumeMounts"]}
    assert f'"journal-dir" = "{mounts[claim["metadata"]["name"]]}/' in objects["ConfigMap"][0]["data"]["corelog-0.toml"]
    passed("a journal volume holds the journal directory")

    inject = "sidecar.istio.io/inject"
    [job] = render("corelog", {"podAnnotations": {"linkerd.io/inject": "enabled"}, "podLabels": {inject: "true"},
                               "preflight": {"podLabels": {inject: "false"}}})["Job"]
    assert "annotations" not in job["spec"]["template"]["metadata"]
    assert job["spec"]["template"]["metadata"]["labels"][inject] == "false"
    passed("the hook can run without the sidecars of the nodes")

    shutil.copytree(CHART, WORK / "parent/charts/corelog", symlinks=True)
    (WORK / "parent/Chart.yaml").write_text("{apiVersion: v2, name: parent, version: 1.0.0}")
    assert '"panels"' in run("helm", "template", WORK / "parent", "--set=corelog.metrics.dashboard.enabled=true")
    passed("a copy of the chart's folder works as a subchart")

    digest = "sha256:" + "0" * 64
    pod = pod_template({"image": {"digest": digest}, "metrics": {"secretName": "token"},
                        "tls": {"secretName": "issued", "certificateKey": "all.pem", "caKey": "ca.crt"}})["spec"]
    assert all(it["image"].endswith(f"@{digest}") for it in pod["containers"] + pod["initContainers"])
    [sources] = [it["projected"]["sources"] for it in pod["volumes"] if it["name"] == "tls"]
    assert {item["path"]: (it["secret"]["name"], item["key"]) for it in sources for item in it["secret"]["items"]} == {
        "node.pem": ("issued", "all.pem"), "ca.pem": ("issued", "ca.crt"), "metrics.token": ("token", "metrics.token")}
    passed("the pods use the image's digest, and the secrets of another issuer")

    objects = render("events", {"metrics": {it: {"enabled": True} for it in ("podMonitor", "alerts", "dashboard")}})
    dashboard = json.loads((DEPLOY / "monitoring/dashboard.json").read_text())
    assert json.loads(objects["ConfigMap"][1]["data"]["corelog.json"]) == dashboard
    assert objects["PodMonitor"][0]["spec"]["podMetricsEndpoints"][0]["interval"] == "15s"
    rules = objects["PrometheusRule"][0]["spec"]
    assert all(f'job="{NAMESPACE}/events"' in rule["expr"] for group in rules["groups"] for rule in group["rules"])
    # The rules' own tests have several jobs.
    (WORK / "alerts.yml").write_text(json.dumps(rules).replace(f'job=\\"{NAMESPACE}/events', 'job!=\\"web'))
    run("promtool", "test", "rules", shutil.copy(DEPLOY / "monitoring/alerts.test.yml", WORK))
    passed("the chart has the dashboard, and alert rules that select the release and pass their tests")

    for words, values in [
        ("nodes is 2", {"nodes": 2}),
        ("replicas", {"replicas": 3}),
        ("the name is", {"name": "n" * 53}),
        ("the chart sets", {"config": {"data-dir": "/elsewhere"}}),
        ("the chart sets", {"config": {"rack": "a"}, "rack": {"nodeLabel": "zone"}}),
        ("needs tls.enabled", {"tls": {"enabled": False}, "sasl": {"secretName": "users"}}),
        ("sasl.secretName", {"external": {"sasl": True}}),
        ("EXTERNAL:SASL_SSL", {"external": {"sasl": True}, "sasl": {"secretName": "users"},
                               "config": {"listener.security.protocol.map": "SSL:SSL,EXTERNAL:SSL"}}),
        ("podMonitor", {"metrics": {"alerts": {"enabled": True}}}),
        ("whole number", {"pinnedCores": True, "resources": {"limits": {"cpu": "2500m"}}}),
        ("container first", {"pinnedCores": True, "initContainers": [{"name": "first", "resources": {}}]}),
        ("in quotes", {"config": {"log.retention.ms": 2**63 - 1}}),
        ("one for each", {"external": {"addresses": THREE_ADDRESSES[:2]}}),
        ("twice", {"external": {"addresses": THREE_ADDRESSES[:1] * 3}}),
        ("external.insecure", {"tls": {"enabled": False}, "external": {"addresses": THREE_ADDRESSES}}),
    ]:
        with pytest.raises(AssertionError, match=re.escape(words)):
            render("corelog", values)
    passed("the chart refuses values that cannot work, and gives the reason")
