# install_from_conda COMMAND PACKAGE: puts COMMAND on the PATH. If it is missing, micromamba installs PACKAGE from
# conda-forge into $XDG_CACHE_HOME/corelog-COMMAND.
install_from_conda() {
  local prefix=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-$1
  PATH=$PATH:$prefix/bin
  command -v "$1" >/dev/null || micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$2"
}
