#!/usr/bin/env bash
# Checks Python with Ruff and mypy, and JavaScript with ESLint. With --write, it first formats the Python files.
# ruff.toml and eslint.config.mjs list the files that are left out.
# usage: scripts/checks/lint.sh [--write]
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/node.sh
need_venv "$PWD/.work/lint" scripts/checks/requirements.txt
PATH=$PWD/.work/lint/bin:$PWD/.work/node/node_modules/.bin:$PATH

# The scripts in tests/data make files for the tests, and are no tests.
is_test() { [[ $1 = tests/* && $1 != tests/data/* ]]; }

status=0
[ "${1:-}" != --write ] || ruff format --quiet
ruff format --quiet --diff || status=1
ruff check --quiet || status=1
python_files=$(ruff check --quiet --show-files)
# One call for each file, because scripts in different folders may have the same name.
while read -r file; do
  file=${file#"$(pwd -P)"/}
  [ -z "$file" ] || is_test "$file" || mypy --no-error-summary "$file" || status=1
done <<<"$python_files"
eslint --max-warnings 0 || status=1
exit "$status"
