#!/usr/bin/env bash
# Source this to end all that a command has started. A *mark* is a variable, NAME=VALUE, in the command's environment.
# Its descendants keep the mark also when they lose their parent or leave its session.

# marked_processes MARK: prints their IDs.
marked_processes() { grep -lsxzF "$1" /proc/[0-9]*/environ | cut -d / -f 3 || true; }

# kill_marked MARK: looks again for up to five seconds, because a process can start another one just before it dies.
kill_marked() {
  local ids
  for _ in {1..50}; do
    mapfile -t ids < <(marked_processes "$1")
    [ ${#ids[@]} != 0 ] || return 0
    kill -KILL "${ids[@]}" 2>/dev/null || true
    sleep 0.1
  done
}

# run_contained COMMAND …: runs the command, and leaves none of its processes behind, however this script ends.
run_contained() {
  local mark=STARTED_BY_$$=$RANDOM lifeline watchdog result=0
  # No trap sees SIGKILL, but the kernel closes this pipe. The watchdog's own session keeps the group's signals from it.
  # shellcheck disable=SC2016 # the watchdog expands its arguments
  exec {lifeline}> >(exec setsid bash -c '. "$1"; read -r; kill_marked "$2"' watchdog "${BASH_SOURCE[0]}" "$mark")
  watchdog=$!
  # Bash ignores SIGQUIT, and would put off SIGINT until a command in the foreground has ended.
  trap 'exit 130' INT
  trap 'exit 131' QUIT
  env "$mark" "$@" <&0 {lifeline}>&- &
  wait $! || result=$?
  exec {lifeline}>&-
  wait "$watchdog"
  return "$result"
}
