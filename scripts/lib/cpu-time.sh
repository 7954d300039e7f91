#!/usr/bin/env bash
# cpu-time.sh COMMAND...: runs rustc or a test binary for cargo, and appends a line to the file CPU_TIME_LOG. The line
# has the user and system CPU seconds of the command and its children, the activity, and the crate.
# With UNOPTIMIZED_TESTS=1, test binaries get optimization level 0, which a Cargo profile cannot express.
case ${1##*/} in
  rustc)
    [ -n "${CARGO_CRATE_NAME:-}" ] || exec "$@"
    activity=compile
    if [[ " $* " == *' --test '* ]]; then
      activity=compile-tests
      [ -z "${UNOPTIMIZED_TESTS:-}" ] || set -- "$@" -C opt-level=0
    fi
    crate=$CARGO_PKG_NAME/$CARGO_CRATE_NAME
    [ -n "${CARGO_PRIMARY_PACKAGE:-}" ] || crate=dependencies
    ;;
  *)
    activity=run-tests
    for argument in "$@"; do [[ $argument != */build/*/out/* ]] || binary=${argument##*/}; done
    crate=${CARGO_PKG_NAME:-}/${binary%-*}
    # A documentation test has a temporary binary.
    [ -n "${binary:-}" ] || crate=documentation
    ;;
esac
TIMEFORMAT="%U %S $activity $crate"
# The report of `time` goes to the log, and the command keeps its own standard error.
exec {stderr}>&2
{ time "$@" 2>&"$stderr" {stderr}>&-; } 2>>"${CPU_TIME_LOG:?}"
