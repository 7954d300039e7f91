"""Installs the peers and their benchmark clients into a cache directory. Needs no root and registers no service."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "corelog-bench" / "peers"
# The versions are pinned, so that a published run can be repeated. --use overrides them.
VERSIONS = {"kafka": "4.4.0", "rabbitmq": "4.2.5", "perf-test": "2.22.1", "activemq": "6.3.3", "activemq-perf": "6.2.3",
            "nats-server": "2.15.3", "natscli": "0.5.0"}


def run(tool, *words, **environment):
    if not shutil.which(tool):
        sys.exit(f"{tool} was not found; it is needed to install this peer")
    if subprocess.run([tool, *words], env={**os.environ, **environment}).returncode:
        sys.exit(f"the installation failed; see the output of {tool} above")


def maven(target, *artifacts, transitive=True):
    """Copies the jars of artifacts, each given as GROUP:NAME:VERSION."""
    template = "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>{}</dependency>"
    exclude_all = "<exclusions><exclusion><groupId>*</groupId><artifactId>*</artifactId></exclusion></exclusions>"
    dependencies = "".join(template.format(*name.split(":"), "" if transitive else exclude_all) for name in artifacts)
    target.mkdir(parents=True)
    pom = target / "pom.xml"
    pom.write_text("<project><modelVersion>4.0.0</modelVersion><groupId>corelog</groupId><artifactId>peer</artifactId>"
                   f"<version>1</version><dependencies>{dependencies}</dependencies></project>")
    run("mvn", "-q", "-B", "-f", pom, "org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies",
        f"-DoutputDirectory={target}")


def download(name, version, target):
    match name:
        case "kafka":
            maven(target, f"org.apache.kafka:kafka_2.13:{version}", f"org.apache.kafka:kafka-tools:{version}",
                  "org.slf4j:slf4j-simple:1.7.36")
        case "rabbitmq":
            run("micromamba", "create", "-q", "-y", "-p", target, "--override-channels", "-c", "conda-forge",
                f"rabbitmq-server={version}")
        case "perf-test":
            maven(target, f"com.rabbitmq:perf-test:{version}")
        case "activemq":
            maven(target, f"org.apache.activemq:activemq-kahadb-store:{version}", "org.slf4j:slf4j-simple:2.0.17")
        case "activemq-perf":
            # The benchmark runs with the client library of the broker's version.
            maven(target, f"org.apache.activemq.tooling:activemq-perf-maven-plugin:{version}", transitive=False)
        case "nats-server":
            run("go", "install", f"github.com/nats-io/nats-server/v2@v{version}", GOBIN=target, CGO_ENABLED="0")
        case "natscli":
            run("go", "install", f"github.com/nats-io/natscli/nats@v{version}", GOBIN=target, CGO_ENABLED="0")


def path(name):
    """Returns the directory of a package in VERSIONS, and installs the package on first use."""
    target = CACHE / f"{name}-{VERSIONS[name]}"
    if not (target / ".complete").exists():
        print(f"installing {name} {VERSIONS[name]}", flush=True)
        shutil.rmtree(target, ignore_errors=True)
        download(name, VERSIONS[name], target)
        (target / ".complete").touch()
    return target
