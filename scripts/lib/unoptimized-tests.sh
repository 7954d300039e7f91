#!/usr/bin/env bash
# A RUSTC_WRAPPER for ci.sh. It compiles these test binaries without optimization, because optimizing them takes longer
# than running them. A Cargo profile cannot express that: it gives a library and its tests the same level.
case " $* " in
  *' --test '*)
    case ${CARGO_CRATE_NAME:-} in
      corelog_broker | engine | engine_coordinator | engine_metadata | engine_runtime | engine_storage | protocol_oracle)
        exec "$@" -C opt-level=0 ;;
    esac ;;
esac
exec "$@"
