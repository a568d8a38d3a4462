#!/usr/bin/env python3
"""Checks that CI runs each test that the page of guarantees names, except exactly those after "long:".

usage: scripts/checks/guarantees.py PAGE FULL LONG

FULL and LONG are files with the names of the tests of these tiers, one in a line. `scripts/test.sh --full` writes them.
A path on the page stands for all its tests that the same row does not mark as long.
"""

import re
import sys
from pathlib import Path


def scripts_of(runner):
    return set(re.findall(r"scripts/checks/\w+\.sh", Path(runner).read_text()))


def tests_of(proof, tests):
    if proof.startswith("tests/"):
        module = proof.removeprefix("tests/").removesuffix(".rs").replace("/", "::")
        return {test for test in tests if test.startswith(f"{module}::")}
    return {test for test in tests if test.split("::")[-1] == proof}


def mistakes_in(cell, full, known):
    def tests_in(text):
        return {test for proof in proofs_in(text) for test in tests_of(proof, known)}

    for proof in proofs_in(cell):
        if not tests_of(proof, known):
            yield f"no tier runs {proof}"
    unmarked, _, marked = cell.partition("long:")
    for test in sorted(tests_in(unmarked) - tests_in(marked) - full):
        yield f'CI does not run {test}; bring it back, or name it after "long:"'
    for test in sorted(tests_in(marked) & full):
        yield f'CI runs {test}; name it before "long:"'


def proofs_in(text):
    return [proof for proof in re.findall(r"`([^`]+)`", text) if not proof.startswith("benches/")]


def main(page, full_file, long_file):
    full = set(Path(full_file).read_text().split()) | scripts_of("scripts/checks/all.sh")
    long = set(Path(long_file).read_text().split()) | scripts_of("scripts/tiers/long.sh")
    rows = [line.strip("|").split("|") for line in Path(page).read_text().splitlines()]
    cells = [row[3] for row in rows if len(row) == 4]
    if not any(map(proofs_in, cells)):
        sys.exit(f"{page} has no table with tests in its fourth column")
    mistakes = [f"{page}: {mistake}" for cell in cells for mistake in mistakes_in(cell, full, full | long)]
    if mistakes:
        sys.exit("\n".join(mistakes))


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
