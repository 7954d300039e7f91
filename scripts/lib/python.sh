# Source this file to set PYTHON to the interpreter that has scripts/requirements.txt and can import the scripts' modules.
# Each version of the requirements is installed once, below $XDG_CACHE_HOME/corelog-tools. Needs ROOT.
PYTHON_VERSION=$(<"$ROOT/.python-version")
VENV=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-tools/python-$PYTHON_VERSION
VENV+=-$(sha256sum <"$ROOT/scripts/requirements.txt" | cut -c1-16)
mkdir -p "$VENV"
(
  flock 9
  [ ! -f "$VENV/.complete" ] || exit 0
  "python$PYTHON_VERSION" -m venv "$VENV" &&
    "$VENV/bin/pip" install --quiet --disable-pip-version-check --no-compile -r "$ROOT/scripts/requirements.txt" &&
    touch "$VENV/.complete"
) 9>"$VENV.lock" >&2 || exit 1
# shellcheck disable=SC2034 # The sourcing script uses it.
PYTHON=$VENV/bin/python
export PATH=$VENV/bin:$PATH PYTHONPATH=$ROOT/scripts/lib:$ROOT/scripts PYTHONPYCACHEPREFIX=$VENV/bytecode
