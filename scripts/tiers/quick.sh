#!/usr/bin/env bash
# The quick tier of scripts/test.sh: the tests of `cargo test`. Cargo runs one test program at a time, which leaves the
# processors idle while a test waits. This runs several, and needs no test runner.
# shellcheck disable=SC2154 # test.sh sets "work"

readonly PROGRAMS_AT_ONCE=3 THREADS_PER_CPU=2 THREADS_MAX=16 PROGRAM_TIME_MAX=20m
# The cloud lowers the priority of history, exports and backups. Beside other tests those would starve, unless all
# threads have the lowest priority. `env` undoes that Bash ignores SIGINT in the background.
readonly TEST_MARK=STARTED_BY_TEST_SH=$$-$RANDOM
readonly AS_TEST=(nice -n 19 env --default-signal=INT "$TEST_MARK")

show_unfinished_tests() { grep -ahsE '^test .* (FAILED$|has been running)' "$work"/*.log || true; }

# build_tests [OPTION OF cargo test …]: writes "PROGRAM<tab>PACKAGE'S DIRECTORY" for each test program to $work/programs.
# shellcheck disable=SC2120 # full.sh passes options
build_tests() {
  cargo test "$@" --no-run --locked --message-format json-render-diagnostics |
    sed -nE 's|.*"manifest_path":"([^"]*)/Cargo.toml".*"profile":\{[^}]*"test":true\}.*"executable":"([^"]*)".*|\2\t\1|p' |
    sort >"$work/programs"
}

# run_program PROGRAM DIRECTORY [NAME …]: prints one line, or the failures. Leaves a file in $work/passed on success.
run_program() {
  local name=${1##*/} threads=$(($(nproc) * THREADS_PER_CPU))
  local log=$work/$name.log
  cd "$2" || return
  export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((threads < THREADS_MAX ? threads : THREADS_MAX))}
  if timeout --foreground --verbose "$PROGRAM_TIME_MAX" "${AS_TEST[@]}" "$1" "${@:3}" >"$log" 2>&1 &&
    grep -aq '^test result: ok' "$log"; then
    grep -a '^test result: ' "$log" | tail -n 1 | tee "$work/passed/$name" |
      awk -v name="${name%-*}" '$4 > 0 { printf "%-24s %4d passed in %s\n", name, $4, $NF }'
  else
    echo "${name%-*} FAILED"
    grep -avE '^test .* \.\.\. (ok$|ignored)' "$log"
  fi
}

# run_quick_tests [NAME …]
run_quick_tests() {
  local program directory passed started=$SECONDS running=0 programs=() failed=()
  mkdir -p "$work/passed"
  while IFS=$'\t' read -r program directory; do
    [[ $program != */end_to_end-* ]] || continue
    ((running++ < PROGRAMS_AT_ONCE)) || wait -n || true
    run_program "$program" "$directory" "$@" </dev/null &
    programs+=("${program##*/}")
  done <"$work/programs"
  wait
  for program in "${programs[@]}"; do
    [ -s "$work/passed/$program" ] || failed+=("${program%-*}")
  done
  if [ ${#failed[@]} != 0 ]; then
    echo "test.sh: tests FAILED in ${failed[*]}" >&2
    return 1
  fi
  passed=$(awk '{ passed += $4 } END { print passed + 0 }' "$work"/passed/*)
  [ "$passed" != 0 ] || refuse "no quick test matches \"$*\", but one of --full might"
  echo "$passed passed in $((SECONDS - started)) s"
}

# Notes the tests that the programs have ignored, by their reasons. Child processes are no tests.
leave_out_ignored_tests() {
  local count reason
  sed -nE '/_child_process /d; s/^test .* \.\.\. ignored, //p' "$work"/*.log | sort | uniq -c |
    while read -r count reason; do leave_out "$count of the unit tests and journeys" "$reason"; done
}

# quick_tier [NAME …]
quick_tier() {
  local status=0
  build_tests
  run_quick_tests "$@" || status=$?
  leave_out_ignored_tests
  leave_out 'the end-to-end tests, inference and scripts/checks' 'they need more than Rust; use --full'
  return "$status"
}
