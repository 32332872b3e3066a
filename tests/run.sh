#!/bin/sh
# The two commands of the README. Each installs what a bare Debian lacks, puts tox into .venv, and runs it.
set -eu
cd "$(dirname "$0")/.."

usage="Usage:
  sh tests/run.sh demo [--check] [--asgi]     start the demo
  sh tests/run.sh test [OPTIONS OF tox run]   run the tests
  sh tests/run.sh check                       name what the tests lack here, and install nothing"

fail() {
    printf '%s\n' "$@" >&2
    exit 1
}

# No package can fix these, so they come before any installation.
check_fuse() {
    [ "$(uname -s)" = Linux ] || fail "Nodes need Linux, not $(uname -s). Use a virtual machine with Debian, or WSL 2."
    docker="docker run --device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined ..."
    if [ ! -c /dev/fuse ]; then
        fail "Nodes need /dev/fuse, which is missing. As root, run: modprobe fuse" "For a container, use: $docker"
    fi
    if [ ! -r /dev/fuse ] || [ ! -w /dev/fuse ]; then
        fail "Nodes need /dev/fuse, which this user may not open. As root, run: chmod 666 /dev/fuse"
    fi
    if ! (true <>/dev/fuse) 2>/dev/null; then
        fail "Nodes need /dev/fuse, which cannot be opened. As root, run: modprobe fuse" "For a container, use: $docker"
    fi
    capabilities=$(sed -n 's/^CapBnd:[[:space:]]*//p' /proc/self/status)
    cap_sys_admin=$((1 << 21))
    if [ $((0x$capabilities & cap_sys_admin)) = 0 ]; then
        fail "Nodes need the right to mount (CAP_SYS_ADMIN), which this container lacks. Use: $docker"
    fi
}

is_debian() {
    grep -qsx ID=debian /etc/os-release
}

is_supported() {
    "$1" -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null
}

# Prints the first supported Python that can make a virtual environment, or else an older one, which can install uv.
# tox.ini prefers the versions in the same order.
find_python() {
    for python in python3.14 python3.15 python3; do
        if is_supported "$python"; then
            echo "$python"
            return
        fi
    done
    for python in python3 /usr/bin/python3; do
        if "$python" -c 'import ensurepip' 2>/dev/null; then
            echo "$python"
            return
        fi
    done
}

# Without it, only root can unmount. systemd and Docker make this link, but other containers may lack it.
lacks_mtab() {
    [ "$(id -u)" != 0 ] && [ ! -e /etc/mtab ]
}

# lacks WHAT PACKAGE
lacks() {
    missing="$missing
  $1 (Debian's package $2)"
    packages="$packages $2"
}

# needs PROGRAM PACKAGE
needs() {
    command -v "$1" >/dev/null || lacks "$1" "$2"
}

# Sets `missing` and `packages`.
find_missing() {
    missing=
    packages=
    # `check` runs inside of tox, which has its Python.
    if [ "$action" != check ]; then
        find_missing_for_tox
    fi
    needs fusermount3 fuse3
    if lacks_mtab; then
        missing="$missing
  /etc/mtab (as root, run: ln -s /proc/self/mounts /etc/mtab)"
    fi
    if [ "$action" != demo ]; then
        needs curl curl
        needs git git
        needs ip iproute2
        needs mount mount
        needs sqlite3 sqlite3
    fi
}

find_missing_for_tox() {
    python=$(find_python)
    if [ -z "$python" ]; then
        lacks "Python 3, with venv" python3-venv
    elif [ "$python" = python3.15 ]; then
        # lz4 has no wheel for it yet.
        needs gcc gcc
        [ -e /usr/include/stdio.h ] || lacks "the headers of the C library" libc6-dev
    fi
    # Go and uv verify their downloads with them. Other systems have them at other paths.
    if is_debian && [ ! -s /etc/ssl/certs/ca-certificates.crt ]; then
        lacks "the certificates for HTTPS" ca-certificates
    fi
    [ -e /usr/share/zoneinfo/UTC ] || lacks "the time zones" tzdata
}

refuse_if_missing() {
    find_missing
    [ -z "$missing" ] || fail "This system lacks:$missing" "$1"
}

install_missing() {
    find_missing
    [ -n "$missing" ] || return 0
    if [ "$(id -u)" = 0 ]; then
        sudo=
    elif command -v sudo >/dev/null; then
        sudo=sudo
    else
        refuse_if_missing "It has no sudo.${packages:+ As root, run: apt-get update && apt-get install$packages}"
    fi
    if lacks_mtab; then
        echo "Linking /etc/mtab to /proc/self/mounts with sudo"
        sudo ln -s /proc/self/mounts /etc/mtab
    fi
    [ -n "$packages" ] || return 0
    echo "Installing Debian's packages${sudo:+ with sudo}:$packages"
    # One broken source fails the update, although the others may have all packages. After `su`, PATH lacks sbin.
    # shellcheck disable=SC2016,SC2086 # The inner shell expands "$@", and each package is a word.
    $sudo sh -c '
        export DEBIAN_FRONTEND=noninteractive PATH="$PATH:/usr/sbin:/sbin"
        apt-get update -qq
        apt-get install -qq --no-install-recommends -o DPkg::Lock::Timeout=300 -o Dpkg::Use-Pty=0 "$@" >/dev/null
    ' sh $packages </dev/null || fail "The installation has failed. As root, run: apt-get install$packages"
}

# Replaces `python` by uv's build of the version in .python-version, which stays inside of this clone.
install_python() {
    version=$(cat .python-version)
    echo "Installing Python $version in .tox/.python, with uv"
    "$python" -m venv --clear .venv
    .venv/bin/python -m pip install --quiet --only-binary :all: 'uv>=0.14'
    directory=$PWD/.tox/.python
    UV_PYTHON_INSTALL_DIR=$directory .venv/bin/uv python install --quiet --no-bin --system-certs "$version" ||
        fail "uv cannot install Python $version. Put python$version on PATH, or set UV_PYTHON_INSTALL_MIRROR."
    python=$(UV_PYTHON_INSTALL_DIR=$directory .venv/bin/uv python find --managed-python --system "$version")
}

install_tox() {
    for directory in . .venv .tox; do
        if [ -e "$directory" ] && [ ! -w "$directory" ]; then
            fail "This user may not write to $PWD/$directory. As root, run: chown -R $(id -un) '$PWD'"
        fi
    done
    if is_supported .venv/bin/python && .venv/bin/python -m tox --version >/dev/null 2>&1; then
        return
    fi
    is_supported "$python" || install_python
    echo "Installing tox in .venv"
    # An earlier attempt without python3-venv has left a directory without pip.
    if ! is_supported .venv/bin/python || ! .venv/bin/python -m pip --version >/dev/null 2>&1; then
        "$python" -m venv --clear .venv
    fi
    .venv/bin/python -m pip install --quiet tox
}

action=${1-}
case $action in
demo) shift && set -- -e example -- "$@" ;;
test) shift ;;
check) [ $# = 1 ] || fail "check takes no arguments." "$usage" ;;
-h | --help) echo "$usage" && exit ;;
*) fail "${action:+Unknown command: $action
}$usage" ;;
esac

check_fuse
if [ "$action" = check ]; then
    refuse_if_missing "Real clusters cannot run without them. On Debian, this installs them: sh tests/run.sh test"
    exit
fi
if is_debian; then
    install_missing
fi
refuse_if_missing "Install them, and run this again."
install_tox
exec .venv/bin/python -m tox run "$@"
