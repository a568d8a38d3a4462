#!/usr/bin/env bash
# Tests that the tiers report what did not run. It runs a copy of the scripts, with stand-ins for the build and nextest.
# usage: scripts/checks/tiers.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
need shellcheck=shellcheck python3=python3
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
checks=0
ok() { checks=$((checks + 1)); echo "ok: $*"; }
no() { echo "FAILED: $*" >&2; cat "$work/out" >&2; exit 1; }
says() { grep -qF -e "$1" "$work/out" || no "the output lacks \"$1\""; }
lacks() { ! grep -qF -e "$1" "$work/out" || no "the output has \"$1\""; }
lists() { grep -qF -e "  $1" <(sed '1,/^NOT RUN on this machine:$/d' "$work/out") || no "the last list lacks \"$1\""; }

# exits STATUS COMMAND …
exits() {
  local status=0
  "${@:2}" >"$work/out" 2>&1 || status=$?
  [ "$status" = "$1" ] || no "${*:2} exited with $status instead of $1"
}

# script PATH LINE …
script() { printf '%s\n' '#!/usr/bin/env bash' "${@:2}" | install -D /dev/stdin "$1"; }

shellcheck -x .ci/run scripts/{demo,test}.sh scripts/tiers/*.sh scripts/lib/{jobs,need,not_run,processes}.sh \
  scripts/checks/{advisories,all,demo,lint,tiers}.sh
ok "shellcheck"

cp -r .ci scripts "$work"
cd "$work"
unset NOT_RUN_LIST "${!TIDEGATE_@}"
PATH=$work/bin:$PATH
script bin/id 'echo 1000'
script bin/rustc 'echo rustc 1.999.0'
script bin/cargo 'echo "cargo $*"' '[ "$*" != "deny fetch db" ]'
script bin/unit 'echo "test mounts ... ignored, needs root"' 'echo "test result: ok. 1 passed; finished in 0s"'
script scripts/checks/all.sh '. scripts/lib/not_run.sh' 'not_run "a step" "its reason"' 'finish_steps 2'
cat >>scripts/lib/need.sh <<'STUBS'
need() { :; }
need_rust() { :; }
need_tool() { :; }
STUBS
cat >>scripts/tiers/full.sh <<'STUBS'
build_tests() { printf '%s\t.\n' "$PWD/bin/unit" >"$work/programs"; }
prepare() { build_tests && echo 'disk::mounts needs root' | tee "$work/ignored" >"$work/unmet"; }
on_shared_pulsar() { echo 'Pulsar has started'; }
call_nextest() { echo "nextest has the seed ${TIDEGATE_TEST_SEED:-}"; }
list_tests() {
  echo disk::mounts
  [ "$*" != long ] || echo disk::campaign
}
STUBS

# guarantee TESTS: writes a page with one guarantee. Single quotes stand for backticks.
guarantee() { echo "| A | B | C | $1 |" | tr "'" '`' | install -D /dev/stdin docs/explanation/guarantees.md; }
guarantee "'tests/disk'; long: 'campaign'"

exits 0 scripts/test.sh
says '1 of the unit tests and journeys: needs root'
says 'the end-to-end tests'
ok "the quick tier lists what it leaves out"

exits 0 .ci/run
says 'cargo fmt --all --check'
says '== checks: INCOMPLETE'
says '== quick tests: passed'
lists 'the lints: they need Rust'
lists 'a step: its reason'
lists 'disk::mounts: needs root'
ok "CI checks the format with any Rust, and lists the lints, steps and tests that did not run"

for command in checks/{all,systemd,advisories}.sh 'test.sh --full '{mounts,--part=checks} 'test.sh --long systemd'; do
  exits 69 bash -c "scripts/$command"
  says 'NOT RUN: '
  sed -i '/== guarantees/d' "$work/out"
  lacks passed
  lacks 'Pulsar has started'
done
exits 0 scripts/test.sh --full --part=quick
lacks 'NOT RUN'
ok "a check, test or part that is asked for by name passes only if all of it ran"

script scripts/checks/all.sh '. scripts/lib/not_run.sh' 'not_run "a step" "its reason"' 'exit 69'
exits 1 scripts/test.sh --full
says 'FAILED: checks'
lists 'a step: its reason'
ok "a step that did not run hides no failure"

exits 69 scripts/test.sh --long kills
seed=$(sed -nE 's/^TIDEGATE_TEST_SEED=([0-9]+) .*/\1/p' "$work/out")
says "nextest has the seed ${seed:?}"
exits 69 scripts/test.sh --long kills
lacks "SEED=$seed "
exits 69 env TIDEGATE_TEST_SEED="$seed" scripts/test.sh --long kills
says "nextest has the seed $seed"
ok "a long part draws its seed, prints it, and takes it back"

for tests in "'campaign'" "'tests/disk'" "long: 'mounts'" "'unknown'" "'scripts/checks/systemd.sh'"; do
  guarantee "$tests"
  exits 1 scripts/test.sh --full --part=quick
  says 'FAILED: guarantees'
  lacks Traceback
done
ok "the guarantees must name the tier of each test"
echo "$checks passed, 0 failed"
