"""Checks that the cases of engine/credentials/tests/java.rs are the results of real Java. UPDATE_GOLDEN=1 writes them.

That test compares Corelog's parser of properties files with the cases, and so needs no Java itself.
"""

import os
from pathlib import Path

import pytest
import tools

pytestmark = pytest.mark.ci
CASES = tools.ROOT / "engine/credentials/tests/fixtures/java-properties.jsonl"
SEED = 1
COUNT = 1500


def test_the_saved_cases_are_those_of_java() -> None:
    cases = tools.run("java", Path(__file__).with_name("Cases.java"), str(SEED), str(COUNT))
    if os.environ.get("UPDATE_GOLDEN"):
        CASES.write_text(cases)
    assert cases.splitlines() == CASES.read_text().splitlines()
