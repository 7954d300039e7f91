#!/usr/bin/env python3
"""Prints the license texts of the third-party code in the binaries corelog and loadgen.

    collect.py TARGET static|dynamic

TARGET is a Rust target triple. A static binary also contains the C library, whose version must be in GLIBC_VERSION.
The script reads every license file in each linked crate, including those of the C code that a crate bundles. It fails
if a component has no text.
"""

import html
import json
import os
import re
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
LICENSE_FILE = re.compile(r"(.*[-_.])?((un)?licen[cs]es?|copying|copyright|notices?)([-_.].*)?", re.IGNORECASE)
SOURCE_SUFFIXES = {".c", ".h", ".py", ".rs", ".sh", ".toml", ".yml"}
# A shorter file only refers to a license, or is what remains of a symbolic link.
MIN_TEXT_CHARACTERS = 600

STANDARD_TEXTS = {"Apache-2.0": ROOT / "LICENSE", "MIT": HERE / "MIT.txt"}
# The crates that are published without a license text. Each gets the standard text of a license that its manifest
# declares. The notice is from the crate's sources or repository, or else names the authors in its manifest.
CRATES_WITHOUT_TEXT = {
    "buddy-alloc": ("MIT", "Copyright (c) 2024 jjyr"),
    "fxhash": ("Apache-2.0", "Copyright 2015 The Rust Project Developers"),
    "glommio": ("Apache-2.0", "Copyright 2020 Datadog, Inc.\n"
                "This product includes software developed at Datadog (https://www.datadoghq.com/)."),
    "include_dir": ("MIT", "Copyright (c) Michael Bryan"),
    **dict.fromkeys(["jsonschema-graph", "jsonschema-regex", "jsonschema-value"],
                    ("MIT", "Copyright (c) 2020-2026 Dmitry Dygalo")),
    **dict.fromkeys(["libmimalloc-sys", "mimalloc"],
                    ("MIT", "Copyright (c) 2018-2026, OscarTHZhang, Microsoft Research, Daan Leijen")),
    "oauth2": ("Apache-2.0", "Copyright Alex Crichton, Florin Lipan and David A. Ramos"),
    **dict.fromkeys(["plotters", "plotters-backend", "plotters-svg"], ("MIT", "Copyright (c) 2019 Hao Hou")),
    "raft-proto": ("Apache-2.0", "Copyright 2019 TiKV Project Authors"),
    "rasciigraph": ("MIT", "Copyright (c) Orhan Balci"),
    **dict.fromkeys(["uuid-simd", "vsimd"], ("MIT", "Copyright (c) Nugine")),
}
# liburing and zstd offer the GPL or LGPL as an alternative. Corelog uses them under their MIT and BSD licenses.
UNUSED_ALTERNATIVES = {
    "glommio": {"liburing/COPYING", "liburing/COPYING.GPL", "liburing/debian/copyright"},
    "zstd-sys": {"zstd/COPYING"},
}
# The license files of glibc on Debian, and on Fedora.
GLIBC_FILES = [
    ["/usr/share/doc/libc6/copyright", "/usr/share/common-licenses/LGPL-2.1"],
    ["/usr/share/licenses/glibc/LICENSES", "/usr/share/licenses/glibc/COPYING.LIB"],
]


def fail(message):
    sys.exit(f"{Path(sys.argv[0]).name}: {message}")


def output_of(*words):
    done = subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8")
    if done.returncode != 0:
        fail(f"`{' '.join(words)}` exited with status {done.returncode}")
    return done.stdout


def read(path):
    return Path(path).read_text(encoding="utf-8", errors="replace")


def linked_crates(target):
    """Returns the manifests of the third-party crates in the binaries. Macros and build scripts are not linked."""
    cargo = os.environ.get("CARGO", "cargo")
    tree = output_of(cargo, "tree", "--locked", "--package=corelog", "--package=corelog-loadgen", f"--target={target}",
                     "--edges=normal,no-proc-macro", "--prefix=none", "--color=never")
    metadata = json.loads(output_of(cargo, "metadata", "--locked", "--format-version=1", f"--filter-platform={target}"))
    manifests = {(it["name"], f"v{it['version']}"): it for it in metadata["packages"]}
    linked = [manifests[key] for key in sorted({tuple(line.split()[:2]) for line in tree.splitlines() if line})]
    return [crate for crate in linked if crate["id"] not in metadata["workspace_members"]]


def crate_component(crate):
    """Returns the description of a crate, and its license texts by name."""
    name = crate["name"]
    folder = Path(crate["manifest_path"]).parent
    paths = [it for it in folder.rglob("*") if LICENSE_FILE.fullmatch(it.name) and it.suffix not in SOURCE_SUFFIXES]
    texts = {str(path.relative_to(folder)): read(path) for path in sorted(paths) if path.is_file()}
    texts = {file: text for file, text in texts.items() if file not in UNUSED_ALTERNATIVES.get(name, ())}
    description = f"{name} {crate['version']}\nLicense: {crate['license']}"
    if crate["repository"]:
        description += f"\nSource: {crate['repository']}"
    # A file in a subfolder belongs to bundled code, and not to the crate.
    if not any("/" not in file and len(text) >= MIN_TEXT_CHARACTERS for file, text in texts.items()):
        chosen, notice = CRATES_WITHOUT_TEXT.get(name, (None, None))
        if chosen not in re.split(r"/| OR ", crate["license"] or ""):
            fail(f"{name} {crate['version']} ({crate['license']}) has no license text; add it to CRATES_WITHOUT_TEXT")
        description += f"\n{notice}"
        texts[chosen] = read(STANDARD_TEXTS[chosen])
    return description, texts


def console_libraries():
    """Returns the name, version, license and license file of each library in the console's vendor folder."""
    folder = ROOT / "server/console/vendor"
    table = read(folder / "README.md")
    rows = re.findall(r"^\| (\S+) \| (\S+) \| \[(\S+)\]\((\S+)\) \|", table, re.MULTILINE)
    listed = {"README.md", *(row[3] for row in rows), *re.findall(r"^\|.*?\| `(\S+)` \|", table, re.MULTILINE)}
    if unlisted := {path.name for path in folder.iterdir()} - listed:
        fail(f"{folder}/README.md gives no license for {', '.join(sorted(unlisted))}")
    return [(name, version, license_name, folder / file) for name, version, license_name, file in rows]


def console_components():
    for name, version, license_name, file in console_libraries():
        yield f"{name} {version}, in the web console\nLicense: {license_name}", {file.name: read(file)}


def standard_library_component():
    path = Path(output_of("rustc", "--print=sysroot").strip(), "share/doc/rust/COPYRIGHT-library.html")
    if not path.exists():
        fail(f"{path} is missing; use a toolchain from rustup")
    text = html.unescape(re.sub(r"<[^>]*>", "", read(path)))
    return "The Rust standard library\nLicense: MIT OR Apache-2.0", {"COPYRIGHT": re.sub(r"\n\s*\n", "\n\n", text)}


def c_library_component(target):
    files = next((files for files in GLIBC_FILES if all(map(os.path.exists, files))), None)
    if not target.endswith("-gnu") or not files:
        fail(f"found no license for the C library of {target}; expected glibc, and the files {GLIBC_FILES[0]}")
    notice = read(HERE / "glibc-notice.txt")
    description = notice.format(version=os.environ["GLIBC_VERSION"], architecture=target.split("-")[0])
    return description, {Path(file).name: read(file) for file in files}


def main():
    if len(sys.argv) != 3 or sys.argv[2] not in ("static", "dynamic"):
        sys.exit(__doc__)
    target, linkage = sys.argv[1:]
    components = [*map(crate_component, linked_crates(target)), *console_components(), standard_library_component()]
    if linkage == "static":
        components.append(c_library_component(target))

    sys.stdout.reconfigure(encoding="utf-8")
    print("The programs corelog and loadgen contain the following components. The numbered texts follow the list.")
    # Most crates have the same few texts, so each text is printed once.
    numbered = {}
    for description, texts in components:
        print(f"\n{description}")
        for name, text in texts.items():
            number, _ = numbered.setdefault(tuple(text.split()), (len(numbered) + 1, text))
            print(f"{name}: text {number}")
    for number, text in numbered.values():
        print(f"\n{'=' * 30} Text {number} {'=' * 30}\n\n{text.rstrip()}")


if __name__ == "__main__":
    main()
