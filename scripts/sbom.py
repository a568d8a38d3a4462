#!/usr/bin/env python3
"""Prints the CycloneDX bill of materials of a static Tidegate program. scripts/build.sh calls it after each build.

usage: scripts/sbom.py PROGRAM TRIPLE C_COMPILER [CARGO'S FEATURE OPTIONS]

It lists the crates that are linked for this target and these features, Rust's standard library, and the C runtime. Macros, build
scripts and tests are left out.
"""
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote


def output(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def component(name, version, license):
    fields = {"type": "library", "bom-ref": name, "name": name, "version": version, "licenses": [{"expression": license}]}
    return {key: value for key, value in fields.items() if value}


def crates(triple, features):
    """Returns the components and their direct dependencies, both by reference. The first component is the program."""
    checksums = {(name, version): checksum for name, version, checksum
                 in re.findall(r'name = "(.*)"\nversion = "(.*)"\nsource = .*\nchecksum = "(.*)"', Path("Cargo.lock").read_text())}
    # Selects the same package as the build, so that features are unified alike.
    trees = output("cargo", "tree", "--quiet", "--locked", "--package", "tidegate", "--target", triple, *features,
                   "--edges", "normal,no-proc-macro", "--prefix", "depth", "--format", " {p}|{l}")
    if not trees.startswith("0 tidegate v"):
        sys.exit(f"sbom.py: cargo tree starts with {trees[:40]!r} instead of the package tidegate")
    components, dependencies, path = {}, {}, []
    for line in trees.split("\n\n")[0].splitlines():
        depth, name, version, license = re.fullmatch(r"(\d+) (\S+) v([^ |]+).*\|(.*)", line.removesuffix(" (*)")).groups()
        reference = f"{name}@{version}"
        # Old crates write "MIT/Apache-2.0", which is not an SPDX expression.
        components[reference] = component(name, version, license.replace("/", " OR ")) | {"bom-ref": reference}
        if checksum := checksums.get((name, version)):
            components[reference] |= {"purl": f"pkg:cargo/{name}@{quote(version)}", "hashes": [{"alg": "SHA-256", "content": checksum}]}
        dependencies.setdefault(reference, set())
        path[int(depth):] = [reference]
        if len(path) > 1:
            dependencies[path[-2]].add(reference)
    return components, dependencies


def debian_version(compiler, library):
    """Returns the version of the Debian package that provides the compiler's library, or None on other systems."""
    if not shutil.which("dpkg-query"):
        return None
    file = os.path.realpath(output(compiler, f"-print-file-name={library}"))
    owner = subprocess.run(["dpkg-query", "--search", file], capture_output=True, text=True).stdout.split(": ")[0]
    return output("dpkg-query", "--show", "--showformat=${Version}", owner) if owner else None


def runtime(triple, compiler):
    rust = component("rust-std", output("rustc", "--version").split()[1], "MIT OR Apache-2.0")
    if "musl" in triple:
        return [rust, component("musl", None, "MIT")]
    return [rust, component("glibc", debian_version(compiler, "libc.a"), "LGPL-2.1-or-later"),
            component("libgcc", debian_version(compiler, "libgcc.a"), "GPL-3.0-or-later WITH GCC-exception-3.1")]


if len(sys.argv) < 4:
    sys.exit(__doc__)
program, triple, compiler, *features = sys.argv[1:]
components, dependencies = crates(triple, features)
tidegate, *libraries = components.values()
for library in runtime(triple, compiler):
    libraries.append(library)
    dependencies[tidegate["bom-ref"]].add(library["bom-ref"])
tidegate |= {"type": "application", "properties": [{"name": "tidegate:target", "value": triple}],
             "hashes": [{"alg": "SHA-256", "content": hashlib.sha256(Path(program).read_bytes()).hexdigest()}]}
# Without a timestamp or serial number, the same program always gets the same file.
print(json.dumps({
    "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
    "metadata": {"component": tidegate},
    "components": sorted(libraries, key=lambda library: library["bom-ref"]),
    "dependencies": [{"ref": reference, "dependsOn": sorted(used)} for reference, used in sorted(dependencies.items())],
}, indent=1))
