# Source this file to set PYTHON to an interpreter with Matplotlib, which draws the charts of the benchmarks.
# The environment is created once, in $XDG_CACHE_HOME/corelog-bench/peers.
MATPLOTLIB=3.11.2
VENV=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-bench/peers/matplotlib-$MATPLOTLIB
if ! [ -f "$VENV/.complete" ]; then
  python3 -m venv --clear "$VENV"
  "$VENV/bin/pip" install --quiet --disable-pip-version-check "matplotlib==$MATPLOTLIB"
  touch "$VENV/.complete"
fi
# shellcheck disable=SC2034 # The sourcing script uses it.
PYTHON=$VENV/bin/python
