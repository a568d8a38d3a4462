#!/usr/bin/env bash
# Source this to run commands side by side, and to learn at the end which of them failed or did not run.
# The caller sets "work" to a temporary directory.
# shellcheck disable=SC2154

. scripts/lib/not_run.sh

declare -A job_ids=()

# run_timed TITLE COMMAND …: runs the command, and prints its result and time. Call it in the background: in a
# condition, Bash would ignore `set -e` in the command.
run_timed() {
  local started=$SECONDS list status=0
  list=$(mktemp -p "$work")
  NOT_RUN_LIST=$list "${@:2}" &
  wait $! || status=$?
  cat "$list" >>"$(not_run_list)"
  if [ "$status" != 0 ]; then
    echo "== $1: FAILED after $((SECONDS - started)) s"
    return 1
  elif [ -s "$list" ]; then
    echo "== $1: INCOMPLETE after $((SECONDS - started)) s, $(wc -l <"$list") not run"
  else
    echo "== $1: passed in $((SECONDS - started)) s"
  fi
}

# Prints the file that collects what the jobs have not run.
not_run_list() { echo "${NOT_RUN_LIST:-$work/not-run}"; }

# start_job TITLE COMMAND …: starts the command in the background. finish_jobs prints its output.
start_job() {
  run_timed "$@" >"$work/$1.job" 2>&1 &
  job_ids[$1]=$!
}

failed_jobs=()

# run_job TITLE COMMAND …: runs the command. finish_jobs reports its failure.
run_job() {
  echo "== $1"
  run_timed "$@" &
  wait $! || failed_jobs+=("$1")
}

# finish_jobs: waits for all jobs, and fails if any has failed.
finish_jobs() {
  local title
  for title in "${!job_ids[@]}"; do
    echo "== $title"
    wait "${job_ids[$title]}" || failed_jobs+=("$title")
    cat "$work/$title.job"
  done
  job_ids=()
  [ ${#failed_jobs[@]} != 0 ] || return 0
  printf 'FAILED: %s\n' "${failed_jobs[@]}" >&2
  return 1
}

# is_complete: whether the jobs have run all their steps.
is_complete() { [ ! -s "$(not_run_list)" ]; }

# descendants PID
descendants() {
  local child
  for child in $(pgrep -P "$1"); do
    echo "$child"
    descendants "$child"
  done
}

# kill_jobs: ends all that this shell has started. Commands in the background ignore Ctrl-C.
kill_jobs() {
  local job
  for job in $(jobs -p); do
    # shellcheck disable=SC2046 # one word per process
    kill "$job" $(descendants "$job") 2>/dev/null || true
  done
}
