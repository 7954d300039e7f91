"""Cuts the power of a broker that runs on a real kernel and filesystem. Nothing acknowledged may be lost.

kill -9 leaves the page cache and the disk's write cache intact, so it cannot find a missing flush. Here the broker runs
as an ordinary user in an emulated machine with Debian's kernel. This file serves the disk, which has a volatile write
cache: at a cut, each sector written since the last flush keeps a random one of its versions.

Each binary gets a machine of its architecture, x86-64 or AArch64. Several binaries take turns on the same disk, one
after each cut, so that each must recover the data of the other.

Needs Debian 12. The guest's kernel and BusyBox are downloaded once. --count sets the number of cuts, and ARM_BROKER
names an existing AArch64 binary.
"""

import contextlib
import dataclasses
import glob
import math
import mmap
import os
import random
import re
import socket
import struct
import subprocess
import threading
import time
import typing

import pytest
import tools
from brokers import TIMEOUT_S, Failure, free_port, wait_until
from checked_producer import IDEMPOTENT, CheckedProducer
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

pytestmark = pytest.mark.timeout(3600)

DISK_BYTES = 6 << 30
PARTITIONS = 8
TOPIC = "records"
SMALL = "--memory 512MiB --journal 32MiB"
# Three producers send without a pause, so their queues limit the records in flight.
CLIENTS = [{**IDEMPOTENT, "linger.ms": 0, "message.timeout.ms": 0, "queue.buffering.max.messages": 44}] * 3
RECORD_BYTES = [32, 3200] * 16 + [160_000]
DATA_LOSS_KINDS = {"lost", "repeated", "reordered", "misplaced", "corrupt"}
# Console messages in which the broker or the guest's filesystem reports lost or corrupt data.
DATA_LOSS_MESSAGE = re.compile(
    r"records may be lost|lost (the )?records|copies are corrupt|journal is corrupt|found corrupt|checksum mismatch"
    r"|EXT4-fs error|error loading journal|Structure needs cleaning")
# The Debian release that has each kernel.
SUITES = {"5.10": "bullseye", "6.1": "bookworm", "6.12": "trixie", "6.18": "trixie-backports"}


class Architecture(typing.NamedTuple):
    debian_name: str
    gnu_name: str
    qemu_machine: str
    cpu_model: str
    console: str


# By the machine number in an ELF header.
ARCHITECTURES = {62: Architecture("amd64", "x86_64", "pc", "Westmere", "ttyS0"),
                 183: Architecture("arm64", "aarch64", "virt,gic-version=3", "neoverse-n1", "ttyAMA0")}


@dataclasses.dataclass
class Setup:
    cuts: int = 10
    # Whether the broker is also stopped and started before the final read.
    restart: bool = False
    flags: str = SMALL
    fs: str = "ext4"
    mount_options: str = "defaults"
    sector: int = 512
    # Whether the disk advertises FUA, which qemu implements as a flush.
    fua: bool = False
    # Whether the disk ignores flushes just before each cut.
    ignore_flushes: bool = False
    kernel: str = "6.1"
    kernel_parameters: str = ""
    # Only on AArch64, with Linux 6.12.
    pages_16k: bool = False
    # As for qemu's -smp.
    cpus: str = "2"


class DataLost(Failure):
    """Data was lost or corrupt after a cut."""


def sh(command, **options):
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


class Disk:
    """An NBD server with a volatile write cache."""

    def __init__(self, path, sector, rng, cleanup):
        self.sector = sector
        self.random = rng
        with open(path, "r+b") as file:
            self.data = mmap.mmap(file.fileno(), 0)
        self.unflushed, self.ignore_flushes, self.reverted = {}, False, 0  # sector position -> its earlier versions
        self.listener = cleanup.enter_context(socket.socket(socket.AF_UNIX))
        self.listener.bind(path + ".socket")
        self.listener.listen()

    def power_on(self):
        self.failing = False
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()

    def serve(self):
        peer = self.listener.accept()[0]
        read = peer.makefile("rb").read
        peer.sendall(b"NBDMAGICIHAVEOPT\0\3")
        read(4)

        def reply(option, kind, body=b""):
            peer.sendall(struct.pack(">QIII", 0x3E889045565A9, option, kind, len(body)) + body)

        while True:
            _, option, length = struct.unpack(">QII", read(16))
            read(length)
            if option == 7:  # NBD_OPT_GO; the export supports flush and FUA
                reply(option, 3, struct.pack(">HQH", 0, DISK_BYTES, 1 | 4 | 8))
                reply(option, 1)
                break
            reply(option, 0x80000001)
        try:
            while len(header := read(28)) == 28:
                _, flags, command, cookie, position, length = struct.unpack(">IHHQQI", header)
                if command == 1:
                    if len(payload := read(length)) < length:
                        return
                    self.write(position, payload, durable=flags & 1 and not self.failing)
                if self.failing and (command == 3 or flags & 1):
                    continue  # the power fails before this flush completes
                if command == 3 and not self.ignore_flushes:
                    self.unflushed.clear()
                body = self.data[position:position + length] if command == 0 else b""
                peer.sendall(struct.pack(">IIQ", 0x67446698, 0, cookie) + body)
        except ConnectionError:
            pass

    def write(self, position, payload, durable):
        for start in range(position, position + len(payload), self.sector):
            if durable and not self.ignore_flushes:
                self.unflushed.pop(start, None)
            else:
                self.unflushed.setdefault(start, []).append(self.data[start:start + self.sector])
        self.data[position:position + len(payload)] = payload

    def lose_cache(self):
        self.thread.join()
        share = self.random.choice([0.05, 0.5, 1])
        for start, versions in self.unflushed.items():
            if self.random.random() < share:
                self.data[start:start + self.sector] = self.random.choice(versions)
                self.reverted += 1
        self.unflushed.clear()


class Guest:
    """The kernel and the initramfs that run one broker binary."""

    def __init__(self, setup, broker, directory, port):
        self.setup = setup
        self.broker = broker
        self.initramfs = f"{directory}/initramfs"
        with open(broker, "rb") as binary:
            self.architecture = ARCHITECTURES[struct.unpack("<18xH", binary.read(20))[0]]
        name = self.architecture.debian_name
        self.flavour = "arm64-16k" if setup.pages_16k and name == "arm64" else f"cloud-{name}"
        self.kernel = tools.cached("kernel", [setup.kernel, self.flavour], self.download_kernel)
        self.build_initramfs(f"{directory}/root", port)

    def download_kernel(self, root):
        """A private package list from the configured mirror leaves this machine's own list alone."""
        version = self.setup.kernel
        architecture = self.architecture.debian_name
        (root / "lists/partial").mkdir(parents=True)
        mirror = sh("apt-get indextargets --format '$(REPO_URI)' 'Label: Debian'").split()[0]
        suites = {SUITES[version], SUITES[version].removesuffix("-backports")}
        (root / "sources.list").write_text("".join(f"deb [target=Packages] {mirror} {it} main\n" for it in suites))
        (root / "apt.conf").write_text(
            f'Dir::Etc::sourcelist "{root}/sources.list"; Dir::Etc::sourceparts "-"; '
            f'Dir::State::lists "{root}/lists"; Dir::State::status "/dev/null"; Dir::Cache "{root}"; '
            f'APT::Architecture "{architecture}"; APT::Architectures "{architecture}";')
        env = os.environ | {"APT_CONFIG": f"{root}/apt.conf"}
        sh("apt-get -qq update 2>&1", env=env)
        package = sh(f"apt-cache pkgnames linux-image-{version}. | grep -- '-{self.flavour}$' | sort -V | tail -1",
                     env=env).strip()
        assert package, f"Debian {SUITES[version]} has no Linux {version} of the flavour {self.flavour}"
        sh(f"apt-get -qq download {package} busybox-static 2>&1 && dpkg -x linux-*.deb . "
           "&& dpkg -x busybox-*.deb busybox && rm -r *.deb lists "
           "&& ([ -d lib ] || ln -s usr/lib lib) && depmod -b . $(ls lib/modules)", cwd=root, env=env)

    def build_initramfs(self, root, port):
        setup = self.setup
        triple = f"{self.architecture.gnu_name}-linux-gnu"
        sh(f"mkdir -p {root} && cd {root} && mkdir bin dev proc sys data etc lib modules "
           f"&& cp $(find {self.kernel}/busybox -type f -path '*/bin/busybox') bin/")
        sh(f"{triple}-strip -g -o {root}/bin/corelog {self.broker}")
        headers = sh(f"readelf --program-headers --dynamic {self.broker}")
        loaders = re.findall(r"interpreter: (\S+)]", headers)
        for library in loaders + [f"/lib/{name}" for name in re.findall(r"Shared library: \[(\S+)]", headers)]:
            sh(f"install -D $({triple}-gcc -print-file-name={os.path.basename(library)}) {root}{library}")
        needed = sh(f"modprobe -d {self.kernel} -S $(ls {self.kernel}/lib/modules) -a --show-depends "
                    f"virtio_pci virtio_net virtio_blk virtio_scsi sd_mod {setup.fs}")
        for number, module in enumerate(dict.fromkeys(re.findall(r"insmod (\S+)", needed))):
            sh(f"xz -dcf {module} > {root}/modules/{number:02}.ko")
        with open(f"{root}/init", "w") as init:
            init.write(f"""#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc none /proc; mount -t sysfs none /sys; mount -t devtmpfs none /dev
for module in /modules/*; do insmod $module 2>/dev/null; done
ip link set lo up; ip addr add 10.0.2.15/24 dev eth0; ip link set eth0 up
until [ -b /dev/[sv]da ]; do sleep 0.1; done
mount -t {setup.fs} -o {setup.mount_options} /dev/[sv]da /data || poweroff -f
grep ' /data ' /proc/mounts
echo broker:x:1000:1000::/data:/bin/sh >/etc/passwd; chown 1000 /data
ulimit -n 65536; ulimit -l 8192
echo "Linux $(uname -rm), $(grep -m1 KernelPageSize /proc/self/smaps | tr -s ' '), FUA $(cat /sys/block/?da/queue/fua)"
(read -r request </dev/console && killall corelog) &
su broker -c 'corelog --data-dir /data/corelog --listen 0.0.0.0:9092 \
  --advertise 127.0.0.1:{port} --insecure {setup.flags}'
echo "broker exited with $?"; poweroff -f
""")
        sh("chmod 755 . init && find . | cpio -o -H newc --quiet > ../initramfs", cwd=root)


class Machine:
    def __init__(self, setup, brokers, work, rng, cleanup):
        self.setup = setup
        self.work = work
        self.cleanup = cleanup
        self.port = free_port()
        self.console = work / "console.log"
        self.console.touch()
        self.guests = [Guest(setup, it, work / f"guest-{number}", self.port) for number, it in enumerate(brokers)]
        make = {"ext4": "mkfs.ext4 -q -b 4096", "xfs": f"mkfs.xfs -q -s size={setup.sector}",
                "btrfs": "mkfs.btrfs -q"}[setup.fs]
        sh(f"truncate -s {DISK_BYTES} disk && {make} disk", cwd=work)
        self.disk = Disk(f"{work}/disk", setup.sector, rng, cleanup)

    def boot(self, turn, attempts=4):
        setup = self.setup
        guest = self.guests[turn % len(self.guests)]
        architecture = guest.architecture
        # Not NVMe: qemu 7.2's model advertises FUA and then ignores it, which loses the writes of a correct program.
        # One emulator thread: with several, the guest kernel sometimes crashes while it boots.
        device = "scsi-hd,dpofua=on" if setup.fua else "virtio-blk-pci"
        self.console_start = self.console.stat().st_size
        console = self.cleanup.enter_context(self.console.open("ab"))
        self.disk.power_on()
        self.process = subprocess.Popen(
            [f"qemu-system-{architecture.gnu_name}", "-machine", architecture.qemu_machine,
             "-accel", "tcg,thread=single", "-cpu", architecture.cpu_model, "-smp", setup.cpus,
             "-m", "4096", "-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot",
             "-kernel", glob.glob(f"{guest.kernel}/boot/vmlinuz*")[0], "-initrd", guest.initramfs,
             "-append", f"console={architecture.console} quiet panic=-1 mitigations=off {setup.kernel_parameters}",
             "-drive", "file=nbd+unix:///?socket=disk.socket,format=raw,if=none,id=disk",
             "-device", "virtio-scsi-pci",
             "-device", f"{device},drive=disk,logical_block_size={setup.sector},physical_block_size={setup.sector}",
             "-netdev", f"user,id=net,restrict=on,hostfwd=tcp:127.0.0.1:{self.port}-:9092",
             "-device", "virtio-net-pci,netdev=net,romfile="],
            cwd=self.work, stdin=subprocess.PIPE,
            stdout=console, stderr=subprocess.STDOUT)
        self.cleanup.enter_context(self.process)
        self.cleanup.callback(self.process.kill)
        try:
            self.wait_until("the start of the broker", self.responds)
        except Failure:
            # With many CPUs, the emulator can crash the guest kernel before init has started the broker.
            output = self.printed()
            if attempts == 1 or "Kernel panic" not in output or ", FUA " in output:
                raise
            print("the guest kernel crashed before the broker was started; booting again")
            self.cut_power()
            self.boot(turn, attempts - 1)

    def responds(self):
        try:
            with socket.create_connection(("127.0.0.1", self.port), 1) as connection:
                connection.sendall(struct.pack(">ihhih", 10, 18, 0, 1, -1))  # ApiVersions
                return bool(connection.recv(4))
        except OSError:
            return False

    def printed(self):
        """Returns the console's output since the last boot."""
        return self.console.read_bytes()[self.console_start:].decode(errors="replace")

    def wait_until(self, description, condition):
        wait_until(description, lambda: condition() or self.process.poll() is not None)
        if self.process.poll() is not None:
            raise Failure(f"the machine has stopped before {description}")

    def cut_power(self):
        self.disk.failing = True
        time.sleep(0.3)  # lets a premature acknowledgement reach its client
        self.process.kill()
        self.process.wait()
        self.disk.lose_cache()

    def stop_broker(self):
        """Sends SIGTERM to the broker, and requires a clean exit. The machine then switches itself off."""
        self.process.communicate(b"stop\n", TIMEOUT_S)
        self.disk.lose_cache()
        assert "broker exited with 0" in self.printed(), "the broker did not stop cleanly"


class Committer:
    """A group that commits a rising offset."""

    def __init__(self, connection):
        self.consumer = Consumer(connection | {"group.id": "group"})
        self.committed = 0
        self.losses = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self):
        while not self.stopping.wait(0.1):
            with contextlib.suppress(KafkaException):
                stored = self.consumer.committed([TopicPartition(TOPIC, 0)], 5)[0]
                if not stored.error and max(stored.offset, 0) < self.committed:
                    self.losses.append(f"committed offset {self.committed} became {stored.offset}")
                self.consumer.commit(offsets=[TopicPartition(TOPIC, 0, self.committed + 1)], asynchronous=False)
                self.committed += 1

    def stop(self):
        self.stopping.set()
        self.thread.join(120)


def cut_under_load(machine, cuts, rng, cleanup):
    connection = {"bootstrap.servers": f"127.0.0.1:{machine.port}", "reconnect.backoff.max.ms": 300, "log_level": 0,
                  "socket.connection.setup.timeout.ms": 3000}
    machine.boot(0)
    admin = AdminClient(connection)
    admin.create_topics([NewTopic(TOPIC, PARTITIONS, 1, config={"segment.bytes": "2097152"})])[TOPIC].result(120)
    producer = CheckedProducer(
        connection, TOPIC, PARTITIONS, clients=CLIENTS, per_second=math.inf, record_bytes=RECORD_BYTES)
    cleanup.enter_context(producer).start()
    committer = Committer(connection)
    cleanup.callback(committer.stop)
    has_problems = lambda: producer.problems or committer.losses
    for cut in range(cuts + 1):
        goal = producer.acknowledged + 500
        machine.wait_until(f"progress after {cut} cuts", lambda: producer.acknowledged > goal or has_problems())
        if cut == cuts or has_problems():
            break
        time.sleep(rng.uniform(1, 6))
        machine.disk.ignore_flushes = machine.setup.ignore_flushes
        time.sleep(0.2)
        machine.cut_power()
        machine.disk.ignore_flushes = False
        machine.boot(cut + 1)
    producer.stop()
    committer.stop()
    if machine.setup.restart:
        machine.stop_broker()
        machine.boot(cut)
    problems = producer.verdict()
    print(f"{cut} cuts, {machine.disk.reverted} sectors reverted; "
          f"{producer.acknowledged} records and {committer.committed} commits acknowledged")
    # A broker that has merely stopped proves no loss.
    machine.wait_until("a response after the final read", machine.responds)
    for loss in committer.losses:
        problems.add("lost", loss)
    if cut and problems.keys() & DATA_LOSS_KINDS:
        raise DataLost({kind: (len(it), it[:3]) for kind, it in problems.items()})
    problems.require_none(TOPIC)
    assert not producer.acknowledged_without_offset()


@pytest.fixture
def emulate(corelog, tmp_path, cleanup, seed, count):
    """Returns a function that runs a Setup with the broker under test and any further binaries."""
    tools.debian("qemu-system-x86_64:qemu-system-x86", "gcc:gcc", "strip:binutils", "cpio:cpio", "depmod:kmod",
                 "xz:xz-utils", "mkfs.ext4:e2fsprogs", "mkfs.xfs:xfsprogs")

    def run(setup, *brokers):
        rng = random.Random(seed)
        machine = Machine(setup, [corelog, *brokers], tmp_path, rng, cleanup)
        try:
            cut_under_load(machine, setup.cuts and (count or setup.cuts), rng, cleanup)
        except (AssertionError, KafkaException) as problem:
            # Corruption can stop the broker before the clients notice a loss.
            lines = machine.console.read_text(errors="replace").splitlines()
            if machine.disk.reverted and (message := next(filter(DATA_LOSS_MESSAGE.search, lines), None)):
                raise DataLost(message) from problem
            raise
        print(machine.printed())

    return run


def each(setups):
    return pytest.mark.parametrize("setup", setups.values(), ids=setups)


@pytest.mark.nightly
@each({
    "ext4": Setup(),
    "xfs-4k-sectors": Setup(fs="xfs", sector=4096, kernel="6.12"),
    # With lazytime, a power cut loses file times, so recovery must not depend on them.
    "ext4-lazytime": Setup(mount_options="lazytime"),
    "xfs-lazytime": Setup(fs="xfs", mount_options="lazytime", kernel="6.12"),
    "ext4-bypass": Setup(flags=f"{SMALL} --journal-bypass 1B"),
    "xfs-bypass": Setup(fs="xfs", flags=f"{SMALL} --journal-bypass 1B"),
    "epoll": Setup(cuts=5, flags=f"{SMALL} --io epoll"),
    "epoll-buffered": Setup(cuts=5, flags=f"{SMALL} --io epoll --direct-io off"),
})
def test_cuts(setup, emulate):
    emulate(setup)


@pytest.mark.nightly
def test_cuts_control(emulate):
    """A disk that ignores flushes must lose or corrupt data. Any other result fails."""
    with pytest.raises(DataLost) as loss:
        emulate(Setup(ignore_flushes=True))
    print(loss.value)


@pytest.mark.manual
@each({"btrfs": Setup(fs="btrfs"), "fua": Setup(fua=True)})
def test_other_disks(setup, emulate):
    """Select these after a change of the way in which the broker flushes."""
    tools.debian("mkfs.btrfs:btrfs-progs")
    emulate(setup)


@pytest.mark.nightly
@each({
    # Linux 6.18 charges io_uring's rings to the locked memory limit.
    "16-cpus": Setup(cuts=0, kernel="6.18", cpus="16"),
    "32-cpus-default-flags": Setup(cuts=0, kernel="6.18", cpus="32", flags=""),
    # Isolated CPUs are missing from the inherited affinity mask.
    "isolated-cpus": Setup(cuts=0, cpus="4", kernel_parameters="isolcpus=2,3", flags="--cores 2-3 --metadata-cores 1"),
    # The default journals must fit on the 6 GiB disk.
    "small-disk": Setup(cuts=0, cpus="16", flags=""),
    # Two hardware threads per physical core. With -s, the console shows the CPUs that the broker chose.
    "two-sockets": Setup(cuts=0, cpus="16,sockets=2,cores=4,threads=2"),
})
def test_large_machines(setup, emulate):
    emulate(setup)


@pytest.mark.nightly
def test_old_kernel(emulate):
    """This kernel is too old for the io_uring backend, so the broker must choose epoll by itself."""
    emulate(Setup(cuts=3, restart=True, kernel="5.10"))


@pytest.fixture(scope="module")
def arm_broker():
    tools.debian("aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu", "qemu-aarch64:qemu-user",
                 "/usr/aarch64-linux-gnu/lib/libc.so:libc6-dev-arm64-cross", "qemu-system-aarch64:qemu-system-arm")
    return os.environ.get("ARM_BROKER") or tools.run(tools.ROOT / "scripts/check/aarch64.sh").splitlines()[-1]


@pytest.mark.nightly
@pytest.mark.timeout(3600, func_only=True)
@pytest.mark.parametrize(("kernel", "pages_16k"), [("6.1", False), ("6.12", True)], ids=["4k-pages", "16k-pages"])
@pytest.mark.parametrize("io", ["uring", "epoll"])
def test_aarch64(io, kernel, pages_16k, arm_broker, emulate):
    """The x86-64 broker and the AArch64 broker take turns on one disk."""
    emulate(Setup(cuts=3, restart=True, kernel=kernel, pages_16k=pages_16k, flags=f"{SMALL} --io {io}"), arm_broker)
