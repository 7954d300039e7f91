# Source this file to set PYTHON to an interpreter with confluent-kafka (librdkafka) and the modules of this directory.
# The environment is created once, in PYTHON_CACHE ($XDG_CACHE_HOME/corelog-kill9). Needs ROOT.
VENV=${PYTHON_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-kill9}/venv
CLIENT=confluent-kafka==2.16.1
if ! [ -f "$VENV/$CLIENT" ]; then
  rm -rf "$VENV"; mkdir -p "$(dirname "$VENV")"
  if ! python3 -m venv "$VENV" 2>/dev/null; then
    sudo=; [ "$(id -u)" = 0 ] || sudo=sudo
    $sudo apt-get update -qq && $sudo apt-get install -y -qq python3-venv >/dev/null
    python3 -m venv "$VENV"
  fi
  "$VENV/bin/pip" install --quiet --disable-pip-version-check "$CLIENT" && touch "$VENV/$CLIENT"
fi
# shellcheck disable=SC2034 # The sourcing script uses it.
PYTHON=$VENV/bin/python
export PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$ROOT/scripts/lib
