"""Makes the runs that a folder of results does not have yet, in alternating rounds."""

import collections
import contextlib
import shutil
import subprocess
import sys
import time
import traceback
from typing import NamedTuple

import isolation
from brokers import Failure

from . import counters, load
from .cases import PROCEDURES, Case, Rig, server_of
from .deployments import Deployment
from .disks import Disk
from .measure import measure
from .options import Options
from .queues import QUEUE_SERVERS, Queue
from .results import Results, Values, cell
from .summary import MAIN_COLUMNS

# The errors of a broker or a client that has exited or hangs.
RUN_ERRORS = (Failure, OSError, EOFError, subprocess.SubprocessError)


class PartEnded(Exception):
    """The time of --part-minutes is up."""


class Step(NamedTuple):
    case: Case
    contestants: list[str]
    # The length of the warm-up, and also of the measurement.
    half_s: int

    def lasting_servers(self) -> set[str]:
        return set(filter(self.case.lasts, map(server_of, self.contestants)))


class Session:
    """The steps of one rig, with their disk and the servers that outlive a run. They exist until `cleanup`."""

    def __init__(self, options: Options, results: Results, rig: Rig, cleanup: contextlib.ExitStack) -> None:
        self.options = options
        self.results = results
        self.cleanup = cleanup
        self.disk = Disk(options, rig, cleanup)
        self.servers: dict[str, Deployment | Queue] = {}

    def provide_server(self, name: str, cases: list[Case]) -> None:
        """Starts a server, and warms it up for these cases."""
        print(time.strftime("%T"), f"warming up {name}", flush=True)
        if name in QUEUE_SERVERS:
            queue = self.servers[name] = self.cleanup.enter_context(QUEUE_SERVERS[name](self.disk))
            queue.warm_up(cases, self.options.warm_up_seconds)
        else:
            kafka = self.servers[name] = self.cleanup.enter_context(Deployment(name, self.options, self.disk))
            load.warm_up_kafka(kafka, cases)
        self.disk.note_deletion()

    def run_once(self, step: Step, contestant: str, tag: str, cleanup: contextlib.ExitStack) -> Values:
        """Measures one run. `cleanup` deletes its data."""
        case = step.case
        name = server_of(contestant)
        self.disk.settle(0 if case.rate or case.workload in PROCEDURES else step.half_s)
        if case.lasts(name):
            server = self.servers[name]
            if isinstance(server, Queue):
                counters.wait_for_quiet(self.options.quiet_seconds)
                return server.measure(case, contestant != name, step.half_s)
            cleanup.callback(server.delete_topics)
        else:
            server = cleanup.enter_context(Deployment(name, self.options, self.disk, case.has_retention))
        values: Values = {}
        try:
            raw = self.results.folder / "raw" / tag
            values = measure(load.Run(server, case, case.topic_configs(contestant), step.half_s, raw))
            return values
        finally:
            if not values.get("ok") and not values.get("overloaded"):
                for number, broker in server.cluster.nodes.items():
                    shutil.copy(broker.log, self.results.folder / f"{tag}-node-{number}.log")

    def run_until_valid(self, step: Step, contestant: str, number: int, disk_mb_per_s: float | None) -> None:
        """Repeats a void run at once. A failed run is left to the next command."""
        case = step.case.name
        while (attempts := self.results.attempts(case, contestant, number)).is_due():
            tag = f"{case}-{contestant}-{number}-{len(attempts.rows) + 1}"
            before = counters.machine()
            with contextlib.ExitStack() as cleanup:
                try:
                    values = self.run_once(step, contestant, tag, cleanup)
                except RUN_ERRORS as error:
                    print(f"{tag}: {error}", file=sys.stderr)
                    values = {"ok": False}
                whole_run = counters.difference(counters.machine(), before)
                values.setdefault("stolen_share", counters.machine_share("stolen", whole_run))
                if disk_mb_per_s and (rate := values.get("mb_per_s")) and (ratio := values.get("written_per_byte")):
                    values |= {"disk_mb_per_s": disk_mb_per_s, "disk_share": rate * ratio / disk_mb_per_s}
                outcome = self.results.add(case, contestant, number, values)
            self.disk.note_deletion()
            shown = [f"{it}={cell(values[it])}" for it in [*MAIN_COLUMNS, "stolen_share"] if values.get(it) is not None]
            print(time.strftime("%T"), f"{case} {contestant} round {number}: {outcome}", *shown, flush=True)
            if outcome == "failed":
                return

    def run_round(self, step: Step, number: int) -> None:
        with contextlib.ExitStack() as cleanup:
            if step.case.rig.is_emulated and not step.case.rate:
                self.disk.limit_dirty_pages(cleanup)
            disk_mb_per_s = self.disk.durable_mb_per_s() if self.options.disk_limit else None
            # Alternate the order, so that no broker always runs after another's writes.
            for contestant in step.contestants if number % 2 else reversed(step.contestants):
                self.run_until_valid(step, contestant, number, disk_mb_per_s)

    def run(self, steps: list[Step], deadline: float) -> None:
        for step in steps:
            for number in self.results.due_rounds(step.case.name, step.contestants):
                if time.monotonic() > deadline:
                    raise PartEnded
                for name in sorted(step.lasting_servers() - self.servers.keys()):
                    self.provide_server(name, [it.case for it in steps if name in it.lasting_servers()])
                self.run_round(step, number)


def run(options: Options, results: Results, steps: list[Step]) -> bool:
    """Returns False if an error has ended the steps of a rig early. Raises PartEnded."""
    deadline = time.monotonic() + 60 * options.part_minutes
    by_rig = collections.defaultdict(list)
    for step in steps:
        if results.due_rounds(step.case.name, step.contestants):
            by_rig[step.case.rig].append(step)
            print(f"to run: {step.case.name} ({', '.join(step.contestants)})", flush=True)
    is_clean = True
    for rig, own_steps in by_rig.items():
        try:
            with contextlib.ExitStack() as cleanup:
                if rig.volume:
                    cleanup.enter_context(isolation.isolated())
                Session(options, results, rig, cleanup).run(own_steps, deadline)
        except RUN_ERRORS:  # The next rig has its own volumes and servers.
            traceback.print_exc()
            is_clean = False
    return is_clean
