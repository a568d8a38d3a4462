#!/usr/bin/env bash
# Checks that the demo ends without a terminal, that its last words lead to the console, and that no signal leaves a
# process behind. It uses the programs that are already built.
# usage: scripts/checks/demo.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/processes.sh
readonly MARK=STARTED_BY_DEMO_CHECK=$$ WAIT_SECONDS_MAX=180
work=$(mktemp -d)
trap 'kill_marked "$MARK"; rm -rf "$work"' EXIT
readonly DEMO=(env --default-signal "$MARK" CARGO=true scripts/demo.sh --dir "$work/demo")

# wait_until COMMAND …
wait_until() {
  local end=$((SECONDS + WAIT_SECONDS_MAX))
  until "$@"; do
    if ((SECONDS > end)); then
      echo "demo: not within $WAIT_SECONDS_MAX s: $*" >&2
      marked_processes "$MARK" | xargs -r ps -f >&2
      return 1
    fi
    sleep 0.5
  done
}

nothing_runs() { [ -z "$(marked_processes "$MARK")" ]; }
shows_a_freezer() { [[ $(curl -s "$1/v1/devices") = *'Fish freezer 1'* ]]; }

mkdir "$work/demo"
touch "$work/demo/mine"
grep -q 'has files of something else' <("${DEMO[@]}" 2>&1)
rm "$work/demo/mine"
echo 'ok: the demo deletes no files of others'

timeout 20m "${DEMO[@]}" </dev/null | tee "$work/output"
nothing_runs
echo 'ok: the demo ends without a terminal'

sed -n '/^The demo has stopped/,$ s/^   //p' "$work/output" | env "$MARK" bash >"$work/again" 2>&1
wait_until shows_a_freezer "$(sed -nE 's|^Then open (http://[^/]*).*|\1|p' "$work/output")"
kill_marked "$MARK"
echo 'ok: its last commands start the console again'

# check_signal SIGNAL script|group
check_signal() {
  : >"$work/output"
  # At this rate the demo cannot end by itself.
  setsid "${DEMO[@]}" --rate 1 --devices 1 >"$work/output" &
  local target=$!
  disown
  [ "$2" = script ] || target=-$target
  wait_until grep -q 'Devices post' "$work/output"
  kill "-$1" -- "$target"
  wait_until nothing_runs
  echo "ok: SIG$1 to the $2 leaves no process behind"
}

check_signal TERM script
check_signal KILL script
check_signal INT group
