# shellcheck shell=sh
# Freezes guests, prints the hook's exit status and last words, and thaws when standard input ends or the time is up. As a process of
# its own, it thaws even if the agent is killed or stopped. Without volumes, it thaws what a killed guard has left frozen.
hook=$1 lock=$2 hook_seconds=$3 frozen_seconds=$4
shift 4
trap '' HUP INT TERM PIPE

# The lock is held for as long as the hook runs, but not by children that it leaves behind.
run_hook() { timeout --signal KILL "$hook_seconds" sh -c 'exec "$@" 9>&-' - "$hook" "$@" </dev/null; }

export CSNAP_FREEZE_NOTES="$lock-frozen-"
exec 9>>"$lock"
if [ $# = 0 ]; then
  flock --nonblock 9 || exit
  for mark in "$lock"-frozen-*; do
    [ -e "$mark" ] || exit
    set -- "$@" "${mark#"$lock"-frozen-}"
  done
else
  flock --wait 10 9 || { echo 1 an earlier thaw has not finished && exit; }
  for volume; do true >>"$lock-frozen-$volume" || exit; done
  # The lock's file takes the output, since a child of the hook could keep a pipe open.
  run_hook freeze "$@" >"$lock" 2>&1
  status=$?
  printf '%s %s\n' "$status" "$(tail -c 200 "$lock" | tr '\n' ' ')" &&
    [ "$status" = 0 ] && timeout --signal KILL "$frozen_seconds" cat >/dev/null
fi
exec >/dev/null

# A freeze that failed may have frozen some of the guests.
for pause in 0 1 5; do
  sleep "$pause"
  if run_hook thaw "$@" >&2; then
    for volume; do
      # After a freeze that failed before it noted a guest, the thaw may have done nothing.
      if [ "${status:-}" = 0 ] || [ -s "$lock-frozen-$volume" ]; then rm -f "$lock-failed-$volume"; fi
      rm -f "$lock-frozen-$volume"
    done
    exit
  fi
done
echo "csnap: $hook failed to thaw $*" >&2
# For csnap health.
for volume; do mv "$lock-frozen-$volume" "$lock-failed-$volume"; done
