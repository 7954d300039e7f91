"""The parameters of a run."""

from dataclasses import dataclass

from chaos.soak.network import NODES


@dataclass
class Options:
    seconds: float
    seed: int
    load: float
    gap_s: float
    # The faults that replace the random schedule.
    faults: tuple[str, ...] = ()
    # The command that repeats the run.
    command: str = ""

    @property
    def long_lived(self) -> int:
        return NODES[self.seed % len(NODES)]

    @property
    def disk_node(self) -> int:
        """The node whose disk can be slowed."""
        return NODES[(self.seed + 1) % len(NODES)]

    @property
    def retention_s(self) -> float:
        """The logs reach their final size within the warm-up. A consumer that lags by more fails the run."""
        return min(600, max(120, self.seconds / 6))
