#!/bin/bash
# Stands in for runc in a sandbox of sandbox.py, where cgroups are read-only and no limit may be raised.
set -eu

# edit FILE FILTER
edit() {
  local edited
  edited=$(jq --argjson max "$(ulimit -H -n)" "$2" "$1")
  echo "$edited" >"$1"
}

previous=
for argument in "$@"; do
  # shellcheck disable=SC2016 # $max is a variable of jq.
  case $previous in
    --bundle) edit "$argument/config.json" '
      del(.linux.cgroupsPath, .linux.resources, .process.oomScoreAdj, (.mounts[] | select(.type == "cgroup")))
      | (.process.rlimits[]? | select(.type == "RLIMIT_NOFILE") | .hard, .soft) |= ([., $max] | min)' ;;
    --process) edit "$argument" 'del(.oomScoreAdj, .rlimits)' ;;
  esac
  previous=$argument
done
exec /run/tools/usr/sbin/runc --rootless=true "$@"
