#!/usr/bin/env python3
"""Cut the power of a broker that runs on a real kernel and filesystem, and check that nothing acknowledged is lost.

    power-cut.py path/to/corelog... [--fs xfs] [--mount-options lazytime] [--sector 4096] [--kernel 6.12] [--cpus 8]
                 [--cuts 10] [-- BROKER FLAGS]

kill -9 leaves the page cache and the disk's write cache intact, so it cannot find a missing flush. Here the broker runs
as an ordinary user in an emulated machine with Debian's kernel. This program serves the disk, which has a
volatile write cache: at a cut, each sector written since the last flush keeps a random one of its versions.
--ignore-flushes is the control: the disk ignores flushes just before each cut, so that run must exit with status 3.
The broker flags default to a small memory and journal size. A bare -- selects the broker's own defaults.

Each binary gets a machine of its architecture, x86-64 or AArch64. Several binaries take turns on the same disk, one
after each cut, so that each must recover the data of the other.

Exit status: 0 if the run passed, 3 if data was lost or corrupt after a cut, 1 or 2 for any other failure.

Needs confluent-kafka and the Debian 12 packages qemu-system-x86, binutils, cpio, kmod and xz-utils,
plus e2fsprogs, xfsprogs or btrfs-progs. AArch64 needs qemu-system-arm and gcc-aarch64-linux-gnu. The guest's kernel and
BusyBox are downloaded once, into ~/.cache/power-cut.
"""
import argparse
import glob
import hashlib
import itertools
import mmap
import os
import random
import re
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import typing

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

DISK_BYTES, PARTITIONS, TOPIC = 6 << 30, 8, "records"
PASSED, FAILED, DATA_LOST = 0, 1, 3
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


def sh(command, **options):
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


class Disk:
    """An NBD server with a volatile write cache."""

    def __init__(self, path, sector):
        self.file, self.sector = open(path, "r+b"), sector
        self.data = mmap.mmap(self.file.fileno(), 0)
        self.unflushed, self.ignore_flushes, self.reverted = {}, False, 0  # sector position -> its earlier versions
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(path + ".socket")
        self.listener.listen()

    def power_on(self):
        self.failing = False
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()

    def serve(self):
        self.peer = peer = self.listener.accept()[0]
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
        share = random.choice([0.05, 0.5, 1])
        for start, versions in self.unflushed.items():
            if random.random() < share:
                self.data[start:start + self.sector] = random.choice(versions)
                self.reverted += 1
        self.unflushed.clear()


class Guest:
    """The kernel and the initramfs that run one broker binary."""

    def __init__(self, args, broker, directory):
        self.args, self.broker, self.initramfs = args, broker, f"{directory}/initramfs"
        with open(broker, "rb") as binary:
            self.architecture = ARCHITECTURES[struct.unpack("<18xH", binary.read(20))[0]]
        self.kernel = self.download_kernel()
        self.build_initramfs(f"{directory}/root")

    def download_kernel(self):
        version, architecture = self.args.kernel, self.architecture.debian_name
        flavour = "arm64-16k" if self.args.pages_16k and architecture == "arm64" else f"cloud-{architecture}"
        root = os.path.expanduser(f"~/.cache/power-cut/{version}-{flavour}")
        if not glob.glob(f"{root}/lib/modules/*/modules.dep"):
            # A private package list from the configured mirror leaves this machine's own list alone.
            shutil.rmtree(root, ignore_errors=True)
            os.makedirs(f"{root}/lists/partial")
            mirror = sh("apt-get indextargets --format '$(REPO_URI)' 'Label: Debian'").split()[0]
            with open(f"{root}/sources.list", "w") as sources:
                for suite in {SUITES[version], SUITES[version].removesuffix("-backports")}:
                    sources.write(f"deb [target=Packages] {mirror} {suite} main\n")
            with open(f"{root}/apt.conf", "w") as conf:
                conf.write(f'Dir::Etc::sourcelist "{root}/sources.list"; Dir::Etc::sourceparts "-"; '
                           f'Dir::State::lists "{root}/lists"; Dir::State::status "/dev/null"; Dir::Cache "{root}"; '
                           f'APT::Architecture "{architecture}"; APT::Architectures "{architecture}";')
            env = os.environ | {"APT_CONFIG": conf.name}
            sh("apt-get -qq update 2>&1", env=env)
            package = sh(f"apt-cache pkgnames linux-image-{version}. | grep -- '-{flavour}$' | sort -V | tail -1",
                         env=env).strip()
            if not package:
                sys.exit(f"Debian {SUITES[version]} has no Linux {version} of the flavour {flavour}")
            sh(f"apt-get -qq download {package} busybox-static 2>&1 && dpkg -x linux-*.deb . "
               "&& dpkg -x busybox-*.deb busybox && rm -r *.deb lists "
               "&& ([ -d lib ] || ln -s usr/lib lib) && depmod -b . $(ls lib/modules)", cwd=root, env=env)
        return root

    def build_initramfs(self, root):
        args, tools = self.args, f"{self.architecture.gnu_name}-linux-gnu"
        sh(f"mkdir -p {root} && cd {root} && mkdir bin dev proc sys data etc lib modules "
           f"&& cp $(find {self.kernel}/busybox -type f -path '*/bin/busybox') bin/")
        sh(f"{tools}-strip -g -o {root}/bin/corelog {self.broker}")
        headers = sh(f"readelf --program-headers --dynamic {self.broker}")
        loaders = re.findall(r"interpreter: (\S+)]", headers)
        for library in loaders + [f"/lib/{name}" for name in re.findall(r"Shared library: \[(\S+)]", headers)]:
            sh(f"install -D $({tools}-gcc -print-file-name={os.path.basename(library)}) {root}{library}")
        needed = sh(f"modprobe -d {self.kernel} -S $(ls {self.kernel}/lib/modules) -a --show-depends "
                    f"virtio_pci virtio_net virtio_blk virtio_scsi sd_mod {args.fs}")
        for number, module in enumerate(dict.fromkeys(re.findall(r"insmod (\S+)", needed))):
            sh(f"xz -dcf {module} > {root}/modules/{number:02}.ko")
        with open(f"{root}/init", "w") as init:
            init.write(f"""#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc none /proc; mount -t sysfs none /sys; mount -t devtmpfs none /dev
for module in /modules/*; do insmod $module 2>/dev/null; done
ip link set lo up; ip addr add 10.0.2.15/24 dev eth0; ip link set eth0 up
until [ -b /dev/[sv]da ]; do sleep 0.1; done
mount -t {args.fs} -o {args.mount_options} /dev/[sv]da /data || poweroff -f
grep ' /data ' /proc/mounts
echo broker:x:1000:1000::/data:/bin/sh >/etc/passwd; chown 1000 /data
ulimit -n 65536; ulimit -l {args.memlock}
echo "Linux $(uname -rm), $(grep -m1 KernelPageSize /proc/self/smaps | tr -s ' '), FUA $(cat /sys/block/?da/queue/fua)"
(read -r request </dev/console && killall corelog) &
su broker -c 'corelog --data-dir /data/corelog --listen 0.0.0.0:9092 \
  --advertise 127.0.0.1:{args.port} --insecure {" ".join(args.flags)}'
echo "broker exited with $?"; poweroff -f
""")
        sh("chmod 755 . init && find . | cpio -o -H newc --quiet > ../initramfs", cwd=root)


class Machine:
    def __init__(self, args, work):
        self.args, self.work, self.process = args, work, None
        self.guests = [Guest(args, broker, f"{work}/guest-{number}") for number, broker in enumerate(args.brokers)]
        make = {"ext4": "mkfs.ext4 -q -b 4096", "xfs": f"mkfs.xfs -q -s size={args.sector}",
                "btrfs": "mkfs.btrfs -q"}[args.fs]
        sh(f"truncate -s {DISK_BYTES} disk && {make} disk", cwd=work)
        self.disk = Disk(f"{work}/disk", args.sector)

    def boot(self, turn, attempts=4):
        args, guest = self.args, self.guests[turn % len(self.guests)]
        architecture = guest.architecture
        # Not NVMe: qemu 7.2's model advertises FUA and then ignores it, which loses the writes of a correct program.
        # One emulator thread: with several, the guest kernel sometimes crashes while it boots.
        device = "scsi-hd,dpofua=on" if args.fua else "virtio-blk-pci"
        console = open(f"{self.work}/console", "a+", errors="replace")
        start = console.tell()
        self.disk.power_on()
        self.process = subprocess.Popen(
            [f"qemu-system-{architecture.gnu_name}", "-machine", architecture.qemu_machine,
             "-accel", "tcg,thread=single", "-cpu", args.cpu_model or architecture.cpu_model, "-smp", args.cpus,
             "-m", "4096", "-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot",
             "-kernel", glob.glob(f"{guest.kernel}/boot/vmlinuz*")[0], "-initrd", guest.initramfs,
             "-append", f"console={architecture.console} quiet panic=-1 mitigations=off {args.boot}",
             "-drive", "file=nbd+unix:///?socket=disk.socket,format=raw,if=none,id=disk",
             "-device", "virtio-scsi-pci",
             "-device", f"{device},drive=disk,logical_block_size={args.sector},physical_block_size={args.sector}",
             "-netdev", f"user,id=net,restrict=on,hostfwd=tcp:127.0.0.1:{args.port}-:9092",
             "-device", "virtio-net-pci,netdev=net,romfile="],
            cwd=self.work, stdin=subprocess.PIPE,
            stdout=console, stderr=subprocess.STDOUT)
        try:
            self.wait_until(self.responds, "the broker did not start")
        except RuntimeError:
            # With many CPUs, the emulator can crash the guest kernel before init has started the broker.
            console.seek(start)
            output = console.read()
            if attempts == 1 or "Kernel panic" not in output or ", FUA " in output:
                raise
            print("the guest kernel crashed before the broker was started; booting again")
            self.cut_power()
            self.boot(turn, attempts - 1)

    def responds(self):
        try:
            with socket.create_connection(("127.0.0.1", self.args.port), 1) as connection:
                connection.sendall(struct.pack(">ihhih", 10, 18, 0, 1, -1))  # ApiVersions
                return bool(connection.recv(4))
        except OSError:
            return False

    def wait_until(self, condition, problem):
        deadline = time.time() + 180
        while not condition():
            if self.process.poll() is not None or time.time() > deadline:
                raise RuntimeError(problem)
            time.sleep(0.1)

    def cut_power(self):
        self.disk.failing = True
        time.sleep(0.3)  # lets a premature acknowledgement reach its client
        self.process.kill()
        self.process.wait()
        self.disk.lose_cache()

    def stop_broker(self):
        """Sends SIGTERM to the broker, and requires a clean exit. The machine then switches itself off."""
        start = os.path.getsize(f"{self.work}/console")
        try:
            self.process.communicate(b"stop\n", 180)
        except subprocess.TimeoutExpired:
            raise RuntimeError("the broker did not stop") from None
        self.disk.lose_cache()
        with open(f"{self.work}/console", "rb") as console:
            if b"broker exited with 0" not in console.read()[start:]:
                raise RuntimeError("the broker did not stop cleanly")


class Load:
    """Idempotent producers of small, medium and large records, and a group that commits a rising offset."""
    SIZES = (32, 3200, 160_000)

    def __init__(self, client):
        self.client, self.stopping, self.acknowledged, self.committed, self.errors = client, False, {}, 0, []
        self.lost_commit = False
        self.threads = [threading.Thread(target=self.produce, args=(size,), daemon=True) for size in self.SIZES]
        self.threads.append(threading.Thread(target=self.commit, daemon=True))
        for thread in self.threads:
            thread.start()

    @staticmethod
    def value(key):
        return hashlib.sha256(key).digest() * (int(key.split()[0]) // 32)

    def delivered(self, error, message):
        if error:
            self.errors.append(error.str())
        else:
            self.acknowledged[message.key()] = (message.partition(), message.offset())

    def produce(self, size):
        producer = Producer(self.client | {"enable.idempotence": True, "linger.ms": 0, "message.timeout.ms": 0})
        try:
            for number in itertools.takewhile(lambda _: not self.stopping, itertools.count()):
                key = b"%d %d" % (size, number)
                producer.produce(TOPIC, self.value(key), key, number % PARTITIONS, self.delivered)
                while len(producer) >= (4 if size > 100_000 else 64):
                    producer.poll(0.05)
            producer.flush(120)
        except KafkaException as fatal:
            self.errors.append(fatal.args[0].name())

    def commit(self):
        consumer, position = Consumer(self.client | {"group.id": "group"}), [TopicPartition(TOPIC, 0)]
        while not self.stopping:
            try:
                stored = consumer.committed(position, 5)[0]
                if not stored.error and max(stored.offset, 0) < self.committed:
                    self.lost_commit = True
                    self.errors.append(f"committed offset {self.committed} became {stored.offset}")
                consumer.commit(offsets=[TopicPartition(TOPIC, 0, self.committed + 1)], asynchronous=False)
                self.committed += 1
            except KafkaException:
                pass
            time.sleep(0.1)

    def check(self):
        """Reads the topic back. Returns the numbers of lost and of wrong (changed, repeated or reordered) records."""
        consumer = Consumer(self.client | {"group.id": "check", "check.crcs": True,
                                           "enable.partition.eof": True, "enable.auto.commit": False})
        consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
        found, last, wrong, finished = {}, {}, 0, set()
        while len(finished) < PARTITIONS and (message := consumer.poll(60)) is not None:
            if message.error():
                finished.add(message.partition())
                continue
            size, number = map(int, message.key().split())
            changed = message.value() != self.value(message.key())
            wrong += number <= last.get((size, message.partition()), -1) or changed
            last[size, message.partition()], found[message.key()] = number, (message.partition(), message.offset())
        if len(finished) < PARTITIONS:
            raise RuntimeError("timed out while reading the topic back")
        return sum(found.get(key) != position for key, position in self.acknowledged.items()), wrong


def run(args, machine):
    client = {"bootstrap.servers": f"127.0.0.1:{args.port}", "reconnect.backoff.max.ms": 300, "log_level": 0,
              "socket.connection.setup.timeout.ms": 3000}
    machine.boot(0)
    admin = AdminClient(client)
    topic = NewTopic(TOPIC, PARTITIONS, 1, config={"segment.bytes": "2097152"})
    admin.create_topics([topic])[TOPIC].result(120)
    load = Load(client)
    for cut in range(args.cuts + 1):
        target = len(load.acknowledged) + 500
        machine.wait_until(lambda: len(load.acknowledged) > target or load.errors, f"no progress after {cut} cuts")
        if cut == args.cuts or load.errors:
            break
        time.sleep(random.uniform(1, 6))
        machine.disk.ignore_flushes = args.ignore_flushes
        time.sleep(0.2)
        machine.cut_power()
        machine.disk.ignore_flushes = False
        machine.boot(cut + 1)
    load.stopping = True
    for thread in load.threads:
        thread.join(120)
    if args.restart:
        machine.stop_broker()
        machine.boot(cut)
    lost, wrong = load.check()
    megabytes = sum(int(key.split()[0]) for key in load.acknowledged) // 10**6
    print(f"{cut} cuts, {machine.disk.reverted} sectors reverted; "
          f"{len(load.acknowledged)} records ({megabytes} MB) and {load.committed} commits acknowledged; "
          f"{lost} lost, {wrong} wrong, {len(load.errors)} client errors {load.errors[:1] or ''}")
    if cut and (lost or wrong or load.lost_commit):
        return DATA_LOST
    return FAILED if lost or wrong or load.errors else PASSED


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("brokers", nargs="+", type=os.path.abspath)
    parser.add_argument("--fs", choices=["ext4", "xfs", "btrfs"], default="ext4")
    parser.add_argument("--mount-options", default="defaults", help="as for mount -o, such as lazytime,noatime")
    parser.add_argument("--sector", type=int, choices=[512, 4096], default=512)
    parser.add_argument("--fua", action="store_true", help="a disk that advertises FUA (qemu implements it as a flush)")
    parser.add_argument("--kernel", choices=SUITES, default="6.1")
    parser.add_argument("--pages-16k", action="store_true", help="on AArch64, use 16 KiB pages; needs --kernel 6.12")
    parser.add_argument("--cpus", default="2", help="as for qemu's -smp")
    parser.add_argument("--cpu-model", help="as for qemu's -cpu")
    parser.add_argument("--boot", default="", help="more kernel parameters, such as isolcpus=2,3")
    parser.add_argument("--memlock", default="8192", help="RLIMIT_MEMLOCK in KiB")
    parser.add_argument("--cuts", type=int, default=10)
    parser.add_argument("--restart", action="store_true", help="also stop and start the broker before the final read")
    parser.add_argument("--port", type=int, default=28092)
    parser.add_argument("--ignore-flushes", action="store_true")
    parser.add_argument("--console", action="store_true", help="print the machine's console even if the run passes")
    split = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    args = parser.parse_args(sys.argv[1:split])
    args.flags = sys.argv[split + 1:] if split < len(sys.argv) else ["--memory 512MiB --journal 32MiB"]
    work, status = tempfile.mkdtemp(), FAILED
    machine = Machine(args, work)
    try:
        status = run(args, machine)
    except (RuntimeError, KafkaException) as problem:
        print(problem)
    finally:
        if machine.process:
            machine.process.kill()
    if status == FAILED and machine.disk.reverted:
        # Corruption can stop the broker before the clients notice a loss.
        with open(f"{work}/console", errors="replace") as console:
            if message := next(filter(DATA_LOSS_MESSAGE.search, console), None):
                print(f"data was lost or corrupt: {message.strip()}")
                status = DATA_LOST
    passed = status == PASSED
    if args.console or not passed:
        print(sh(f"tail -n 40 {work}/console"), end="")
    if passed or (args.ignore_flushes and status == DATA_LOST):
        shutil.rmtree(work)
    else:
        print(f"The disk image and the console log are in {work}")
    print(f"{int(passed)} passed, {int(not passed)} failed", flush=True)
    os._exit(status)  # client threads may still be retrying


if __name__ == "__main__":
    main()
