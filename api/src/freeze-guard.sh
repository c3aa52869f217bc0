# shellcheck shell=sh
# Freezes guests, prints the hook's exit status and last words, and thaws when standard input ends or the time is up. As a process of
# its own, it thaws even if the agent is killed or stopped.
hook=$1 lock=$2 hook_seconds=$3 frozen_seconds=$4
shift 4
trap '' HUP INT TERM PIPE

# An earlier guard must finish its thaw first. The file also takes the hook's output, since a child of the hook could keep a pipe open.
exec 9>>"$lock"
flock --wait 10 9 || { echo 1 an earlier thaw has not finished && exit; }
timeout --signal KILL "$hook_seconds" "$hook" freeze "$@" </dev/null >"$lock" 2>&1 9>&-
status=$?
printf '%s %s\n' "$status" "$(tail -c 200 "$lock" | tr '\n' ' ')" &&
  [ "$status" = 0 ] && timeout --signal KILL "$frozen_seconds" cat >/dev/null

# A freeze that failed may have frozen some of the guests.
for pause in 0 1 5; do
  sleep "$pause"
  timeout --signal KILL "$hook_seconds" "$hook" thaw "$@" </dev/null >&2 9>&- && exec rm -f "$lock-failed-$1"
done
echo "csnap: $hook failed to thaw $*" >&2
# For csnap health.
: >"$lock-failed-$1"
