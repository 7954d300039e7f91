"""Runs the client programs in clients/, which are written in Java, JavaScript and Go.

A program gets the broker's address and a suffix for its topics. It prints "pass NAME" or "FAIL NAME: REASON" for each
check that matches INTEROP_ONLY, and then "end". With INTEROP_CA, it logs in over SASL_SSL with INTEROP_PASSWORD.
"""

import functools
import os
import subprocess
from collections.abc import Collection

import tools
from brokers import Failure
from interop.lab import HERE, class_path
from kafka_server import java

SUFFIX = "run"
TIMEOUT_S = 600
JAVA_CLASSES = {"java": "Clients", "protocol": "Protocol", "share": "ShareClients"}


@functools.cache
def run(program: str, address: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs a program once for each broker."""
    if program == "kafkajs":
        environment["NODE_PATH"] = str(tools.node_modules("kafkajs@2.2.4"))
        command = ["node", str(HERE / "clients/kafkajs.js")]
    elif program == "franz-go":
        command = [str(tools.go_program(HERE / "clients/franz"))]
    else:
        command = [*java(class_path()), JAVA_CLASSES[program]]
    command = ["timeout", str(TIMEOUT_S), *command, address, SUFFIX]
    return subprocess.run(command, input="", capture_output=True, text=True, env=os.environ | environment)


def require_pass(result: subprocess.CompletedProcess[str], name: str, all_names: Collection[str]) -> None:
    """Fails unless the check `name` has passed, and the program has finished and has run only `all_names`."""
    printed = result.stdout.splitlines()
    if f"pass {name}" not in printed:
        reason = next((it for it in printed if it.startswith(f"FAIL {name}: ")), f"{name} did not run")
        raise Failure(f"{reason}\n{result.stderr[-2000:]}")
    if printed[-1] != "end":
        raise Failure(f"the program did not finish (status {result.returncode}): {result.stderr[-2000:]}")
    for line in printed:
        is_known = any(line == f"pass {it}" or line.startswith(f"FAIL {it}: ") for it in all_names)
        if line.startswith(("pass ", "FAIL ")) and not is_known:
            raise Failure(f"the program has a check that the test file does not list: {line}")
