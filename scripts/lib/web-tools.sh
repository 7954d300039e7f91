# Source this file to set PYTHON to an interpreter with Playwright, schemathesis, confluent-kafka and lib/web_lab.py.
# Playwright drives Debian's Chromium and downloads no browser. The environment is created once, in WEB_TOOLS_CACHE
# ($XDG_CACHE_HOME/corelog-web-tools). Needs ROOT.
VENV=${WEB_TOOLS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-web-tools}/venv
WEB_TOOLS=(playwright==1.66.1 schemathesis==4.32.5 hypothesis==6.179.0 confluent-kafka==2.16.1)
if [ "$(cat "$VENV/installed" 2>/dev/null)" != "${WEB_TOOLS[*]}" ]; then
  rm -rf "$VENV"; mkdir -p "$(dirname "$VENV")"
  if ! python3 -m venv "$VENV" 2>/dev/null; then
    sudo=; [ "$(id -u)" = 0 ] || sudo=sudo
    $sudo apt-get update -qq && $sudo apt-get install -y -qq python3-venv >/dev/null
    python3 -m venv "$VENV"
  fi
  "$VENV/bin/pip" install --quiet --disable-pip-version-check "${WEB_TOOLS[@]}"
  echo "${WEB_TOOLS[*]}" >"$VENV/installed"
fi
# shellcheck disable=SC2034 # The sourcing script uses it.
PYTHON=$VENV/bin/python
export PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$ROOT/scripts/lib
