#!/usr/bin/env bash
# Source this to report a check that cannot run on this machine, so that it never looks as if it had passed.
#
# A tier collects the reports in the file that NOT_RUN_LIST names, and ends with them. No exit status tells it, because
# a failed command could have the same one. A check that runs alone exits with EXIT_NOT_RUN instead.

EXIT_NOT_RUN=69
not_run_count=0

# not_run WHAT WHY: reports one step, and goes on.
not_run() {
  echo "NOT RUN: $1: $2" >&2
  echo "$1: $2" >>"${NOT_RUN_LIST:-/dev/null}"
  not_run_count=$((not_run_count + 1))
}

# cannot_run WHAT WHY: reports the whole script or job, and ends it.
cannot_run() {
  not_run "$@"
  exit_incomplete
}

# finish_steps PASSED: ends a script with the numbers of its steps.
finish_steps() {
  if [ "$not_run_count" != 0 ]; then
    echo "INCOMPLETE: $1 ok, $not_run_count not run"
    exit_incomplete
  fi
  echo "$1 passed, 0 failed"
}

exit_incomplete() {
  [ -n "${NOT_RUN_LIST:-}" ] || exit "$EXIT_NOT_RUN"
  exit 0
}
