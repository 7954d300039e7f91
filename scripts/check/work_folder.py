"""Lets a check run commands as a user types them."""

from pathlib import Path

import pytest


def enter(folder: Path, monkeypatch: pytest.MonkeyPatch, **programs: str) -> None:
    """Makes `folder` the working directory, and puts each program on the PATH under the name of its argument."""
    monkeypatch.chdir(folder)
    Path("bin").mkdir()
    for name, path in programs.items():
        Path("bin", name).symlink_to(path)
    monkeypatch.setenv("PATH", str(folder / "bin"), prepend=":")
