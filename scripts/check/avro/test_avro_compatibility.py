"""Compares the schema registry's Avro code with Apache Avro's Java library on --count random pairs of schemas (20000).

The two must agree on the verdict on compatibility, the broken rules, the printed text, the refusal of invalid schemas,
and the binary form of a value.
"""

import os
import subprocess
from pathlib import Path

import pytest
import tools

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]
HERE = Path(__file__).parent
AVRO_VERSION = "1.12.2"


def test_avro_compatibility(seed, count):
    jars = tools.jars(HERE / "pom.xml", f"-Davro.version={AVRO_VERSION}")
    java = ["java", "-Dslf4j.internal.verbosity=ERROR", "-cp", f"{jars}/*"]
    cases = tools.run(*java, HERE / "Verdicts.java", str(seed), str(count or 20_000))
    compare = [os.environ.get("CARGO", "cargo"), *"run --quiet -p corelog-schemas --example avro_verdicts".split()]
    assert subprocess.run(compare, input=cases, text=True, cwd=tools.ROOT).returncode == 0
