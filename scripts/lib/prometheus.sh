# Source this file to put `prometheus` and `promtool` on the PATH. If they are missing, Debian's packages are unpacked
# into $XDG_CACHE_HOME/corelog-prometheus. Installing them would also start a service.
PROMETHEUS_DIR=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-prometheus
PATH=$PATH:$PROMETHEUS_DIR/usr/bin
# Up to Debian 12, the package prometheus also has promtool.
for package in prometheus promtool; do
  command -v $package >/dev/null && continue
  mkdir -p "$PROMETHEUS_DIR"
  (
    cd "$PROMETHEUS_DIR" || exit 1
    root=; [ "$(id -u)" = 0 ] || root=sudo
    apt-get download -qq $package 2>/dev/null || { $root apt-get update -qq && apt-get download -qq $package; }
    dpkg -x $package*.deb . && rm $package*.deb
  )
done
