#!/usr/bin/env python3
"""Prints the bill of materials of the static binaries corelog and loadgen, as CycloneDX 1.6 JSON.

    sbom.py TARGET BINARY...

TARGET is a Rust target triple. The binaries must not be stripped. Needs the variables GLIBC_VERSION and
SOURCE_DATE_EPOCH. The components are those of collect.py; C code that a crate bundles counts as part of that crate.
"""

import hashlib
import json
import os
import re
import sys
import time
import tomllib
from pathlib import Path
from urllib.parse import quote

from collect import ROOT, console_libraries, fail, linked_crates, output_of, read

# Panic messages contain the path of their source file, and so the name and version of its crate.
CRATE_IN_PATH = re.compile(rb"/registry/src/[\w.-]+/([\w-]+-\d+\.\d+\.\d+[\w.+-]*)/")


def component(namespace, name, version, license_expression):
    purl = f"pkg:{namespace}/{name}@{quote(version)}"
    # Old manifests separate alternatives with a slash.
    licenses = [{"expression": re.sub(r" */ *", " OR ", license_expression)}]
    return {"type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl, "licenses": licenses}


def check_lock_file(binary, locked):
    """Fails if the binary names a crate that is missing from `locked`."""
    named = {crate.decode() for crate in CRATE_IN_PATH.findall(binary.read_bytes())}
    if unknown := sorted(named - locked.keys()):
        fail(f"{binary} contains crates that are not in the lock file: {', '.join(unknown)}; "
             "put the Cargo.lock of its build beside it")


def rust_version(binary):
    found = re.search(r"rustc version (\S+)", output_of("readelf", "--string-dump=.comment", str(binary)))
    if not found:
        fail(f"{binary} does not name its Rust version; expected a binary that is not stripped")
    return found[1]


def main():
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    target = sys.argv[1]
    binaries = [Path(path).resolve() for path in sys.argv[2:]]
    lock_file = (ROOT / "Cargo.lock").read_bytes()
    locked = {f"{it['name']}-{it['version']}": it for it in tomllib.loads(lock_file.decode())["package"]}
    for binary in binaries:
        check_lock_file(binary, locked)

    components = []
    for crate in linked_crates(target):
        hashes = [{"alg": "SHA-256", "content": locked[f"{crate['name']}-{crate['version']}"]["checksum"]}]
        components.append(component("cargo", crate["name"], crate["version"], crate["license"]) | {"hashes": hashes})
    for name, version, license_name, _ in console_libraries():
        components.append(component("npm", name, version, license_name))
    for version in sorted(set(map(rust_version, binaries))):
        components.append(component("generic", "rust-std", version, "MIT OR Apache-2.0"))
    components.append(component("deb/debian", "glibc", os.environ["GLIBC_VERSION"], "LGPL-2.1-or-later"))

    package = tomllib.loads(read(ROOT / "Cargo.toml"))["workspace"]["package"]
    metadata = {
        "timestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"]))),
        "component": component("generic", "corelog", package["version"], package["license"]) | {"type": "application"},
        "properties": [
            {"name": "corelog:target", "value": target},
            {"name": "corelog:lock-file-sha256", "value": hashlib.sha256(lock_file).hexdigest()},
        ],
    }
    document = {"bomFormat": "CycloneDX", "specVersion": "1.6", "version": 1}
    print(json.dumps(document | {"metadata": metadata, "components": components}, indent=2))


main()
