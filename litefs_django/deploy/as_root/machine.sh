# What litefs_deploy does on a machine, as root. machine.py sends this file to bash, followed by one call.
# Each function can be interrupted, and can run again. Root runs no file that the site's user can change.
# shellcheck shell=bash
set -euo pipefail
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C.UTF-8
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
umask 022
cd /

SITE=/srv/litefs-site
CONFIG=/etc/litefs-site
STATE=/var/lib/litefs-site
RUN=/run/litefs-site
DEPLOY=/run/litefs-deploy
DNS=/srv/litefs-dns
CADDY=/var/lib/caddy/.local/share/caddy
CADDY_VERSION=2.11.9 # the tests run this one; machines also take the later ones of its minor version
CADDY_REPOSITORY=https://dl.cloudsmith.io/public/caddy/stable
CADDY_KEY=/etc/apt/keyrings/litefs-caddy.asc
CADDY_PINS=/etc/apt/preferences.d/litefs-caddy
UNITS=/etc/systemd/system
ZONES=/usr/share/zoneinfo
SOCKET=/run/litefs-site.socket
TEMPORARY=("$STATE"/{download,exported,imported,rehearsal,restored})

fail() { echo "$*" >&2; exit 1; }
# Prints a text file, if it exists. A deploy reads hundreds of them, so this starts no program.
content() {
    local parts=()
    mapfile -d '' parts 2> /dev/null < "$1" || true
    printf %s "${parts[@]}"
}
link_name() {
    local target
    target=$(readlink "$1") || true
    target=${target%/}
    echo "${target##*/}"
}
# Prints the output only after an error. So a lost connection does not end the command.
quietly() { local output; output=$("$@" 2>&1 < /dev/null) || fail "$(tail -n 60 <<< "$output")"; }
# write FILE [OPTIONS OF INSTALL]: replaces the file by stdin. Without --data, the sync of uutils ignores its arguments,
# and syncs all file systems. The data of a directory are its entries.
write() {
    [[ " ${*:2} " = *" -m "* ]] || set -- "$@" -m 644 # the install of uutils accepts only one mode
    install -D "${@:2}" /dev/null "$1.new"; cat > "$1.new"; sync --data "$1.new"; mv -T "$1.new" "$1"
    sync --data "${1%/*}"
}
# Stores what other programs have written. A plain sync would also wait for LiteFS's mount, and for a backup's NFS.
sync_disks() { sync --file-system /etc /usr /var/lib "$SITE" "$STATE"; }
# The mv of uutils does not replace a link to a directory.
replace_link() { ln -sfn "$1" "$2.new"; /usr/bin/python3 -ISc 'import os, sys; os.replace(*sys.argv[1:])' "$2.new" "$2"; }
set_link() { if [ -n "$2" ]; then replace_link "releases/$2" "$SITE/$1"; else rm -f "$SITE/$1"; fi; }
as_site() { setpriv --reuid=litefs-site --regid=litefs-site --clear-groups "$@"; }
as_caddy() { setpriv --reuid=caddy --regid=caddy --init-groups "$@"; }
# shellcheck disable=SC1091 # the file exists only on the machines
node_name() { (. "$CONFIG/secrets"; echo "$NODE"); }

# Locks

# Holds the lock for as long as the deploy sends a line every few seconds. Then lets the server continue.
hold_lock() {
    mkdir -p "$DEPLOY"
    umask 077
    exec 9>> "$DEPLOY/lock"
    flock --wait 3 9 || { echo "locked by $(content "$DEPLOY/owner")"; return; }
    echo "$2" > "$DEPLOY/owner"
    trap unlock EXIT
    trap exit HUP PIPE TERM
    reset_lock
    echo "$1" > "$DEPLOY/token"
    date +%s > "$DEPLOY/since"
    echo "lock taken"
    while read -r -t 30; do :; done
}

# A step outlives its connection, and needs the hold and its temporary files until it ends.
unlock() {
    sed -i 's/$/, whose command is finishing its last step/' "$DEPLOY/owner" || true
    reset_lock
    as_site rm -rf "${TEMPORARY[@]}" 2> /dev/null || true
}

reset_lock() {
    flock 8
    rm -f "$DEPLOY"/{token,migrated}
    end_hold
} 8>> "$DEPLOY/step"

# locked TOKEN FUNCTION ...: calls a function that changes the machine, unless the deploy has lost its lock.
locked() {
    # shellcheck disable=SC2015 # the failure of any step counts as a lost lock
    [ -d "$DEPLOY" ] && receive_input && exec 8>> "$DEPLOY/step" && flock 8 && [ "$(content "$DEPLOY/token")" = "$1" ] ||
        { echo "The connection was lost for a while." >&2; exit 255; }
    (exec 8>&-; "${@:2}") # a process that stays behind must not keep the lock
}

# Replaces stdin by a file without a name. So no step gets half of its input, or waits for a dead connection.
receive_input() {
    local file directory=$DEPLOY
    ((INPUT_SIZE)) || return 0
    ((INPUT_SIZE < 100000)) || directory=$SITE # not in memory
    # shellcheck disable=SC2015,SC2094 # any failure ends the script; 7 is read only after 6 is written
    file=$(mktemp -p "$directory") && exec 6> "$file" 7< "$file" && rm "$file" && cat >&6 ||
        fail "Cannot store $INPUT_SIZE bytes in $directory."
    exec <&7 6>&- 7<&-
    [ "$(stat --dereference --format=%s /dev/stdin)" = "$INPUT_SIZE" ]
}

# Questions

# file_fact NAME FILE
file_fact() { printf %s= "$1"; content "$2"; echo; }

facts() {
    # shellcheck disable=SC1091 # the file belongs to the machine
    (. /etc/os-release; echo "os=${ID:-} ${VERSION_ID:-}"; echo "os_family=${ID:-} ${ID_LIKE:-}")
    echo "architecture=$(uname -m)"
    echo "cores=$(getconf _NPROCESSORS_ONLN)"
    echo "memory=$(memory)"
    [ ! -d /run/systemd/system ] || echo "systemd=yes"
    [ ! -c /dev/fuse ] || echo "fuse=yes"
    echo "addresses=$(hostname -I 2> /dev/null)"
    echo "listeners=$(ss -Hltnp 2> /dev/null | LC_ALL=C sed -nE 's/^(\S+\s+){3}\S*:([0-9]+)\s[^"]*("([^" ]*)[^"]*")?.*/\2:\4/p' | tr '\n' ' ')"
    [ ! -e "$STATE/litefs" ] || echo "data=yes"
    [ ! -e "$CONFIG/secrets" ] || sed 's/^export //' "$CONFIG/secrets"
    [[ ! -e $CONFIG/dns.json && ! -e $DNS ]] || echo "dns=yes"
    [ ! -e /etc/caddy/litefs-authority.pem ] || echo "certificates=yes"
    file_fact domains "$CONFIG/domains"
    echo "hosts=$(content "$CONFIG/hosts" | tr '\n' ' ')"
    file_fact retired "$CONFIG/retired"
    [ ! -e "$DEPLOY/token" ] || echo "is_locked=yes"
    echo "litefs=$(cd "$SITE" 2> /dev/null && echo litefs-*/litefs)"
    file_fact next_secret "$CONFIG/next_secret"
    file_fact boot /proc/sys/kernel/random/boot_id
    [ ! -e /run/reboot-required ] || echo "needs_reboot=yes"
    [ ! -e "$CONFIG/update_failed" ] || echo "failed_update=yes"
    [ ! -e "$UNITS/litefs-site.socket" ] || has_good_caddy || echo "old_caddy=yes"
    release_facts
    file_fact last_served "$SITE/unswitched"
    file_fact generation "$SITE/generation"
    file_fact intent "$SITE/intent.json"
    echo "service=$(systemctl is-active litefs-site 2> /dev/null)"
    echo "server=$(from_site "$RUN/server")"
}

# Prints the bytes of memory. A container may see more in /proc than it can use.
memory() {
    local total limit
    read -r _ total _ < /proc/meminfo
    total=$((total * 1024))
    limit=$(content /sys/fs/cgroup/memory.max)
    if [[ $limit = [0-9]* ]] && ((limit < total)); then echo "$limit"; else echo "$total"; fi
}

release_facts() {
    local path current started formats=() installed=()
    current=$(link_name "$SITE/current")
    started=$(link_name "$RUN/started")
    for path in "$SITE"/releases/*; do
        [ -e "$path/installed" ] || continue
        installed+=("${path##*/}")
        formats+=("${path##*/}:$(content "$path/format")")
        [ "${path##*/}" != "$started" ] || file_fact fingerprint "$path/fingerprint"
    done
    echo "releases=${installed[*]}"
    echo "formats=${formats[*]}"
    echo "current=$current"
    [ ! -e "$RUN/reads-$current" ] || echo "reads=yes"
    echo "started=$started"
    echo "previous=$(link_name "$SITE/previous")"
    path=$SITE/releases/$started
    [ ! -e "$path/lease_ttl" ] || [ ! -e "$SITE/current/lease_ttl" ] || cmp -s "$path/lease_ttl" "$SITE/current/lease_ttl" ||
        echo "other_lease=yes"
}

# then_facts FUNCTION ...: prints the facts after a change, which saves a connection.
then_facts() { "$@" >&2; facts; }

free_space() { df --output=avail --block-size=1 "$STATE" | tail -n 1; }
size_of() { { du --total --bytes "$@" 2> /dev/null || true; } | tail -n 1 | cut -f 1; }
size_of_databases() { size_of "$STATE"/litefs/dbs/*/database; }
# Prints the size and the path of each directory with copies that only the owner removes, or that a power cut has left.
kept_copies() {
    [ -e "$DEPLOY/token" ] || set -- "${TEMPORARY[@]}"
    find "$STATE"/{before_rollback,before_resync,litefs/replaced,litefs/damaged} "$@" -maxdepth 0 -type d -not -empty \
        -exec du --summarize --bytes {} + 2> /dev/null || true
}
has_crashed() { [ "$(systemctl show --property=NRestarts --value litefs-site)" = 0 ] || echo yes; }

# Reads a file of the site's user with that user's rights: it may be a link.
from_site() { as_site head -c 100 "$1" 2> /dev/null | tr -cd 'a-z0-9 ' || true; }

# failing_ports ADDRESS/PORT...: prints each one that accepts no connection, with "refused" or "blocked".
failing_ports() {
    for target; do
        # shellcheck disable=SC2016 # the inner shell expands $0
        (error=$(timeout 4 bash -c ': < "/dev/tcp/$0"' "$target" 2>&1) ||
            if [[ $error = *refused* ]]; then echo "$target refused"; else echo "$target blocked"; fi) &
    done
    wait
}

# listen PORT...: accepts connections for 30 seconds at most. Prints the id of its process, unless that fails.
listen() {
    local port process
    systemd-socket-activate --accept "${@/#/--listen=}" true &> /dev/null < /dev/null &
    process=$!
    # Not with timeout: that of uutils passes no SIGTERM on.
    (exec &> /dev/null < /dev/null; sleep 30; end_listening "$process") &
    for port; do
        until [ -n "$(ss -Hltn "sport = $port")" ]; do
            kill -0 "$process" 2> /dev/null && ((SECONDS < 5)) || return 0
            sleep 0.02
        done
    done
    echo "$process"
}

end_listening() {
    grep -qs socket-activate "/proc/$1/cmdline" && kill "$1" || return 0
    while grep -qs socket-activate "/proc/$1/cmdline"; do sleep 0.02; done
}

# explain_times WHEN...: prints one line for each, with systemd's next run or its error.
explain_times() {
    local when zone
    for when; do
        # Before install_time_zones, a machine may have a zone only under its main name.
        zone=$(content "$ZONES/tzdata.zi" | awk -v name="${when##* }" '$1 == "L" && $3 == name { print $2 }')
        [[ -z $zone || -e $ZONES/${when##* } ]] || when="${when% *} $zone"
        { systemd-analyze calendar -- "$when" 2>&1 || echo invalid; } | tr '\n' ' '
        echo
    done
}

release_file() { cat "$SITE/releases/$1/$2"; }
run() { "$SITE/releases/$1/run" "${@:2}" || return $(($? == 255 ? 1 : $?)); } # ssh uses 255 for a lost connection
recent_log() {
    journalctl --quiet --priority=info --output=cat --unit="$1" --lines="$2" --since="@$(cat "$DEPLOY/since")"
}

# status ID: prints the JSON of this release's litefs_status. The node answers sooner, if it has the same settings,
# secret and packages. Witnesses lack the socket.
status() {
    local started answer
    started=$SITE/releases/$(link_name "$RUN/started")
    if [[ -S $RUN/status.socket && ! -e $CONFIG/next_secret ]] &&
        cmp -s "$started/fingerprint" "$SITE/releases/$1/fingerprint" &&
        answer=$(as_site curl --disable --silent --max-time 6 --noproxy '*' --unix-socket "$RUN/status.socket" localhost); then
        echo "$answer"
    else
        run "$1" python manage.py litefs_status --format=json
    fi
}

# check_workers ID. The site's user can change the virtual environment, so the program comes from the release's wheel.
check_workers() {
    local wheels=("$SITE/releases/$1"/litefs_django-*.whl)
    PYTHONPATH=${wheels[0]}/litefs_django/deploy/as_root /usr/bin/python3 -PS -m worker_check "$SITE/releases/$1"
}

# await_server GENERATION: prints "serving", "failed", "outdated" or "crashing", or nothing after 20 seconds. Without a
# generation, any state of the server ends the wait.
await_server() {
    local restarts state
    restarts=$(systemctl show --property=NRestarts --value litefs-site)
    # shellcheck disable=SC2018 # a state has only ASCII letters
    state=$(as_site bash --norc -c "$(declare -f watch_server); watch_server \"\$@\"" bash "$RUN/server" "$1" | tr -cd a-z)
    if [ -n "$state" ]; then
        echo "$state"
    elif (($(systemctl show --property=NRestarts --value litefs-site) >= restarts + 2)); then
        echo crashing
    fi
}

# watch_server FILE GENERATION: runs as the site's user, because the file may be a link.
watch_server() {
    local state release generation
    while ((SECONDS < 20)); do
        read -r -n 100 state release generation 2> /dev/null < "$1"
        if [[ (-z $2 && -n $state) || ($generation = "$2" && $state =~ ^(serving|failed|outdated)$) ]]; then
            echo "$state"
            return
        fi
        sleep 0.05
    done
}

# status_of DOMAIN PATH: prints the status of this machine's server's response, and the target of a redirect.
status_of() {
    local response deadline=$((SECONDS + 60))
    # The 503 of an overloaded server does not show whether the release works.
    while response=$(curl --silent --globoff --max-time 60 --output /dev/null --dump-header - \
        --write-out '\n%{http_code} %{redirect_url}' --unix-socket "$SOCKET" --noproxy '*' \
        --header 'X-Forwarded-Proto: https' "http://$1$2" || true) \
        && [[ ${response,,} == *$'\n'litefs-overloaded:* ]] && ((SECONDS < deadline)); do
        sleep 0.1
    done
    printf %s "${response##*$'\n'}"
}

# Installing

# claim DOMAINS HOSTS RETIRED < SECRETS
claim() {
    id litefs-site &> /dev/null || useradd --system --user-group --home-dir "$STATE" --shell /usr/sbin/nologin litefs-site
    update - "$CONFIG/domains" <<< "$1"
    update <(echo "$3") "$CONFIG/retired"
    write_secrets
    update - "$CONFIG/hosts" <<< "$2"
    install -d -m 700 -o litefs-site -g litefs-site "$STATE"
    mkdir -p "$SITE"/{releases,venvs,published/litefs}
    [ ! -e "$SITE/current" ] || "$SITE/current/add-hosts"
}

write_secrets() { write "$CONFIG/secrets" -m 640 -g litefs-site; }
write_next_secret() { write "$CONFIG/next_secret" -m 600; }
remove_next_secret() { rm -f "$CONFIG/next_secret"; sync --data "$CONFIG"; }

seconds_since_boot() { cut -d . -f 1 /proc/uptime; }

# On a new machine, cloud-init may still change apt's sources. Its last step runs the owner's script, which may not end.
await_cloud_init() {
    while [[ $(systemctl list-jobs --no-legend 2> /dev/null) = *cloud-final.service* ]] && (($(seconds_since_boot) < 600)); do
        sleep 1
    done
}

# Waits for the lock of the lists, which the first updates of a new machine hold. DPkg::Lock::Timeout does not cover it.
update_package_lists() {
    local output deadline
    await_cloud_init
    deadline=$((SECONDS + 600))
    until output=$(apt-get update 2>&1 < /dev/null) || [[ $output != *lists/lock* ]]; do
        ((SECONDS < deadline)) || fail "$output"$'\n'"Another program has held apt's lock for 10 minutes. Run this again once it has ended."
        sleep 1
    done
    # One failing source is no error: the others may have all packages. If not, the next error comes with its cause.
    grep '^[EW]:' <<< "$output" >&2 || true
    dpkg --configure --pending &> /dev/null < /dev/null || true
}

# A renamed package provides its old name, as Debian 13's libmagic1t64 provides libmagic1.
install_packages() {
    local present
    present=$(dpkg-query --show --showformat='${db:Status-Status} ${Package}, ${Provides}\n' | sed -n 's/^installed //p' | tr -s ', ' '\n')
    if printf '%s\n' "$@" | grep -vxF "$present" > /dev/null; then
        update_package_lists
        quietly apt-get install --yes --no-upgrade --no-install-recommends --option DPkg::Lock::Timeout=600 "$@"
        sync_disks # dpkg does not sync what the scripts of a package write
    fi
}

# Caddy comes last, because its repository needs curl.
install_site_packages() {
    local package rest=()
    for package; do [ "$package" = caddy ] || rest+=("$package"); done
    install_packages "${rest[@]}"
    ((${#rest[@]} == $#)) || install_caddy
}

# Prints nothing unless the package is completely installed.
installed_caddy() { dpkg-query --show --showformat='${db:Status-Status} ${Version}' caddy 2> /dev/null | sed -n 's/^installed //p' || true; }
offered_caddy() { apt-cache policy caddy | sed -n 's/^  Candidate: \([0-9]\)/\1/p'; }
is_good_caddy() { dpkg --compare-versions "$1" ge "$CADDY_VERSION"; }
has_good_caddy() { is_good_caddy "$(installed_caddy)"; }

# Lets apt take Caddy only in the tested minor version, and nothing else from Caddy's repository. The first matching entry
# counts. Ubuntu Pro gives its own packages the priority 510.
pin_caddy() {
    update - "$CADDY_PINS" <<< "Package: caddy
Pin: version ${CADDY_VERSION%.*}.*
Pin-Priority: 600

Package: caddy
Pin: version *
Pin-Priority: -1

Package: *
Pin: release o=cloudsmith/caddy/stable
Pin-Priority: -1"
}

# Installs CADDY_VERSION or a later one. If that replaces an older one, it restarts.
install_caddy() {
    ! has_good_caddy || return 0
    [ -z "$(apt-mark showhold caddy)" ] ||
        fail "The site needs Caddy $CADDY_VERSION, but apt holds an older one. Run \"apt-mark unhold caddy\", and then this again."
    pin_caddy
    update_package_lists
    is_good_caddy "$(offered_caddy)" || add_caddy_repository
    dpkg --compare-versions "$(installed_caddy)" ge 2.11 || convert_caddy_storage
    update_caddy
}

# https://caddyserver.com/docs/install#debian-ubuntu-raspbian
add_caddy_repository() {
    local list=/etc/apt/sources.list.d/litefs-caddy.list errors is_new=yes
    local problem="This system has no Caddy $CADDY_VERSION or a later ${CADDY_VERSION%.*}, and cannot get it from $CADDY_REPOSITORY."
    local fix='Let the machine reach that address, or install such a package "caddy" yourself. Then run this again.'
    errors=$(fetch_caddy_key 2>&1) || fail "$errors"$'\n'"$problem $fix"
    [ ! -e "$list" ] || is_new=''
    write "$list" <<< "deb [signed-by=$CADDY_KEY] $CADDY_REPOSITORY/deb/debian any-version main"
    update_package_lists
    ! is_good_caddy "$(offered_caddy 2> /dev/null)" || return 0
    [ -z "$is_new" ] || rm "$list" # a source that fails would stop each update
    fail "$problem $fix"
}

fetch_caddy_key() {
    local key
    key=$(curl --fail --silent --show-error --location --proto-redir =https --max-time 60 "$CADDY_REPOSITORY/gpg.key") || return
    [[ $key = '-----BEGIN PGP PUBLIC KEY BLOCK-----'* ]] || { echo "The download is not a key." >&2; return 1; }
    write "$CADDY_KEY" <<< "$key"
}

# Caddy 2.6 could store the key of one ACME account with the URL of another, and renewals then fail. Without its status
# and URL, Caddy looks an account up by its key.
convert_caddy_storage() {
    [ -d "$CADDY/acme" ] || return 0
    as_caddy find "$CADDY/acme" -path '*/users/*.json' -exec sed -Ei 's/"(status|location)": "[^"]*"/"\1": ""/' {} +
    as_caddy find "$CADDY/acme" -empty -delete # after a power cut
    as_caddy rm -rf "$CADDY/litefs-copies"
}

# Installs the version that apt offers, unless the site's Caddyfile does not load with it.
update_caddy() {
    local version was_active=''
    version=$(offered_caddy)
    dpkg --compare-versions "$version" gt "$(installed_caddy)" || return 0
    [ -z "$(apt-mark showhold caddy)" ] || return 0
    [ ! -e "$UNITS/litefs-site.socket" ] || try_caddy "$version"
    ! systemctl --quiet is-active caddy || was_active=yes
    quietly apt-get install --yes --no-install-recommends --option DPkg::Lock::Timeout=600 \
        --option Dpkg::Options::=--force-confold "caddy=$version"
    sync_disks
    [ -z "$was_active" ] || quietly systemctl start caddy # the package ignores a restart that fails
}

try_caddy() (
    directory=$SITE/new-caddy
    trap 'rm -rf "$directory"' EXIT
    rm -rf "$directory"
    mkdir "$directory"
    cd "$directory"
    quietly apt-get download "caddy=$1"
    dpkg --extract caddy_*.deb .
    errors=$(HOME=/var/lib/caddy as_caddy usr/bin/caddy validate --config /etc/caddy/Caddyfile 2>&1) ||
        fail "${errors##*$'\n'}"$'\n'"Caddy $1 does not load /etc/caddy/Caddyfile, so it was not installed." \
            "Correct the files in /etc/caddy, and your own templates. Then run this again."
)

# Debian 13 and Ubuntu 24.04 have older names in a package that Debian 12 lacks. The site's data may use them, too.
install_time_zones() {
    [ -e "$ZONES/US/Eastern" ] || install_packages tzdata
    [ -e "$ZONES/US/Eastern" ] || install_packages tzdata-legacy
}

# Caddy cannot follow the links of "collectstatic --link" into a virtual environment. sed replaces a link by a copy.
copy_linked_static() { as_site find "$@" -lname "$SITE/venvs/*" -xtype f -exec sed -i '' {} +; }

# Requirements can have passwords, which also reach the virtual environments.
protect_requirements() {
    local path paths=()
    for path in "$SITE/venvs" "$SITE"/releases/*/{requirements.txt,install,build}; do
        [ ! -e "$path" ] || paths+=("$path")
    done
    chgrp litefs-site "${paths[@]}"
    chmod o= "${paths[@]}"
}

# install_litefs VERSION < PROGRAM. A program that has arrived only in part does not run.
install_litefs() {
    write "$SITE/litefs-$1/part" -m 755
    "$SITE/litefs-$1/part" version > /dev/null
    mv "$SITE/litefs-$1/part" "$SITE/litefs-$1/litefs"
    sync --data "$SITE/litefs-$1"
}

# install_release ID VENV [PACKAGE...] < ARCHIVE
install_release() {
    local release=$SITE/releases/$1 venv=$SITE/venvs/$2
    (($# == 2)) || install_site_packages "${@:3}" < /dev/null
    install_time_zones
    [ ! -e "$release" ] || remove_release "$1"
    install -d -m 750 -g litefs-site "$release"
    [ "$1" = "$(link_name "$SITE/current")" ] || touch "$release/unused"
    write "$release/archive.tar.gz" -m 600
    tar --extract --touch --no-same-owner --file "$release/archive.tar.gz" --directory "$release"
    mkdir "$release/static"
    chgrp litefs-site "$release/environment"
    protect_requirements
    chmod 750 "$release/site"
    chown -R litefs-site: "$release/site" "$release/static"
    chmod 755 "$release"
    ln -s "$venv" "$release/venv"
    install_venv "$release" "$venv"
    link_directories "$1"
    [ ! -e "$release/$(node_name)/Caddyfile" ] || quietly "$release/run" "$release/build"
    copy_linked_static "$release/static"
    # Only after BUILD, because collectstatic would publish the uploads if MEDIA_ROOT is among the static files.
    link_shared "$1"
    # The site cannot write bytecode later.
    "$release/run" python -I -m compileall -qq "$release/site" &> /dev/null < /dev/null || true
    # A witness serves nobody, and has no BUILD, in which the settings could create their files.
    [ ! -e "$release/$(node_name)/Caddyfile" ] || make_read_only "$release"
    sync --file-system "$release"
    rm -f "$release/unused"
    touch "$release/installed"
    sync --data "$release"
}

# make_read_only RELEASE. The files keep their owner's right to write, because Python's copies of them inherit that.
make_read_only() {
    as_site find "$1/site" ! -type l \( -perm /022 -o ! -perm -040 \) -exec chmod g+rX,go-w {} +
    chown -R root:litefs-site "$1/site"
    touch "$1/read_only"
}

# install_venv RELEASE VENV
install_venv() {
    [ ! -e "$2.installed" ] || return 0
    quietly "$1/install-python"
    rm -rf "$2"
    install -d -o litefs-site -g litefs-site "$2"
    quietly "$1/run" "$1/install" "$2"
    sync --file-system "$2"
    touch "$2.installed"
}

install_certificates() {
    write /etc/caddy/litefs-node.pem -m 640 -g caddy <<< "$1"
    write /etc/caddy/litefs-authority.pem <<< "$2"
}

# install_caddy_repair < PROGRAM. The unit has a file of its own, because it belongs to no release.
install_caddy_repair() {
    update - "$CONFIG/repair-caddy"
    update <(printf '%s\n' '[Unit]' StartLimitIntervalSec=0 '[Service]' \
        "ExecStartPre=-/usr/bin/python3 -IS $CONFIG/repair-caddy $CADDY") \
        "$UNITS/caddy.service.d/litefs-repair.conf" units_changed
}

# install_firewall UNIT. The node requires it only once it has worked here, so a refusal leaves the site as it was.
install_firewall() {
    local unit=litefs-firewall@litefs-site.service since=$EPOCHSECONDS
    update <(printf %s "$1") "$UNITS/litefs-firewall@.service" units_changed
    [ ! -e "$CONFIG/units_changed" ] || systemctl daemon-reload
    if ! systemctl start "$unit" 2> /dev/null; then
        journalctl --sync || true
        fail "$unit does not start."$'\n'"$(journalctl --quiet --output=cat --identifier=litefs-firewall --since="@$since")"
    fi
    # A file of its own also applies to a site's own template of litefs-site.service. "configure" reloads the units.
    update <(printf '%s\n' '[Unit]' "Requires=$unit" "After=$unit") \
        "$UNITS/litefs-site.service.d/litefs-firewall.conf" units_changed
}

# check_configuration ID FIREWALL_UNIT < caddy_repair.py: checks the files of a release that `configure` would install.
check_configuration() {
    local files
    files=$SITE/releases/$1/$(node_name)
    [ -e "$files/Caddyfile" ] || return 0
    install_caddy_repair
    install_firewall "$2"
    set_link next "$1"
    if ! cmp -s "$files/Caddyfile" /etc/caddy/Caddyfile || ! cmp -s "$files/public.Caddyfile" /etc/caddy/public.Caddyfile; then
        HOME=/var/lib/caddy quietly as_caddy caddy validate --adapter caddyfile --config "$files/Caddyfile"
    fi
}

# Installs the units and Caddy's configuration. A marker makes the next call finish an interrupted one.
configure() {
    local files file
    files=$SITE/releases/$1/$(node_name)
    "$SITE/releases/$1/add-hosts"
    configure_system
    install_update_timer
    for file in "$UNITS"/litefs-site-scheduled-*.{timer,service}; do
        if [[ -e $file && ! -e $files/${file##*/} ]]; then
            [[ $file != *.timer ]] || systemctl --quiet disable --now "${file##*/}"
            touch "$CONFIG/units_changed"
            rm "$file"
        fi
    done
    for file in "$files"/litefs-site*; do update "$file" "$UNITS/${file##*/}" units_changed; done
    if [ -e "$files/Caddyfile" ]; then
        update <(printf '[Service]\nRestart=always\nRestartSec=1\n') "$UNITS/caddy.service.d/litefs-site.conf" units_changed
        install_connection_limit
        pin_caddy
        [ -e /etc/caddy/Caddyfile.before-litefs ] || write /etc/caddy/Caddyfile.before-litefs < /etc/caddy/Caddyfile
        update "$files/Caddyfile" /etc/caddy/Caddyfile caddy_changed
    fi
    if [ -e "$CONFIG/units_changed" ]; then
        systemctl daemon-reload
        for file in "$UNITS"/litefs-site-scheduled-*.timer; do
            [ ! -e "$file" ] || systemctl try-restart "${file##*/}"
        done
        rm "$CONFIG/units_changed"
    fi
    [ ! -e "$files/Caddyfile" ] || reload_caddy
}

# Each connection takes Caddy's memory, even while it is idle (DESIGN.md, "The limit on connections").
limit_connections() {
    local gigabytes limit address others='' rules kernel=/proc/sys/net/netfilter/nf_conntrack
    gigabytes=$((($(memory) + 500000000) / 1000000000))
    limit=$((5000 * (gigabytes > 1 ? gigabytes : 1)))
    while read -r address _; do
        if [[ $address = *:* ]]; then others+="ip6 saddr $address accept;"; else others+="ip saddr $address accept;"; fi
    done < "$CONFIG/hosts"
    rules="table inet litefs_connections {
        chain visitors {
            iif lo accept; $others
            ct count over $limit reject with tcp reset
        }
        chain input {
            type filter hook input priority 10;
            tcp dport { 80, 443 } tcp flags & (syn | ack) == syn jump visitors
        }
    }"
    # A new table would not count the open connections.
    if [ "$rules" != "$(content /run/litefs-connections.nft)" ] ||
        ! nft list table inet litefs_connections &> /dev/null; then
        nft -f - <<< "table inet litefs_connections; delete table inet litefs_connections; $rules" || return
        echo "$rules" > /run/litefs-connections.nft
    fi
    # A container cannot change these two.
    (($(content ${kernel}_max) + 0 >= 16 * limit)) || echo $((16 * limit)) 2> /dev/null > ${kernel}_max || true
    echo 5 2> /dev/null > ${kernel}_tcp_timeout_syn_recv || true
}

install_connection_limit() {
    update <(
        echo 'set -euo pipefail'
        declare -p PATH CONFIG
        declare -f content limit_connections memory
        echo limit_connections
    ) "$CONFIG/limit-connections"
    update <(printf '%s\n' '[Service]' "ExecStartPre=-+/bin/bash $CONFIG/limit-connections") \
        "$UNITS/caddy.service.d/litefs-limit.conf" units_changed
    limit_connections 2> /dev/null || true # "clean" reports it
}

configure_system() {
    local profile=/etc/apparmor.d/fusermount3 own=/etc/apparmor.d/local/fusermount3 rules
    # After any run of apt, needrestart would restart the node, without regard to the other machines.
    # shellcheck disable=SC2016 # $nrconf is a variable of Perl
    update - /etc/needrestart/conf.d/litefs-site.conf <<< '$nrconf{override_rc}{qr(^(litefs-|caddy))} = 0;'
    # Since 25.04, Ubuntu lets fusermount3 mount only in a few directories.
    rules="mount fstype={fuse,fuse.*} -> $STATE/**/, umount $STATE/**/,"
    if [ -e "$profile" ]; then
        grep -qsF "$rules" "$own" || { content "$own"; echo "$rules"; } | write "$own"
        ! aa-enabled --quiet 2> /dev/null || quietly apparmor_parser --replace "$profile"
    fi
}

# update SOURCE TARGET [MARKER [OPTIONS OF INSTALL]]
update() {
    local text
    text=$(cat -- "$1")
    [ "$text" = "$(content "$2")" ] || { [ $# = 2 ] || touch "$CONFIG/$3"; write "$2" "${@:4}" <<< "$text"; }
}

needs_reload() { [ -e "$CONFIG/caddy_changed" ] || ! systemctl --quiet is-active caddy; }

reload_caddy() {
    if needs_reload; then
        systemctl --quiet enable caddy
        systemctl reset-failed caddy 2> /dev/null || true # fails if the unit is not loaded
        # The package's own configuration has no socket through which it could be replaced.
        { [ -S /var/lib/caddy/admin.socket ] && delaying_visitors systemctl reload caddy 2> /dev/null; } ||
            quietly systemctl restart caddy
        rm -f "$CONFIG/caddy_changed"
    fi
}

# A reload closes the connections that have not sent their first request yet, and a restart refuses new ones. So the
# first packet of each new connection is dropped during the command, and the visitor sends it again after a second. If
# this script dies, the rule expires. Without nftables in the kernel, the command runs anyway.
delaying_visitors() {
    local status=0
    if [ -n "$(ss -Hltn 'sport = 443')" ] && nft -f - <<< 'table inet litefs_reload {
        set ports { type inet_service; flags timeout; elements = { 443 timeout 10s }; }
        chain input { type filter hook input priority 0; tcp dport @ports tcp flags & (syn | ack) == syn drop; }
    }'; then
        sleep 0.3 # for the handshakes that have begun
    fi
    "$@" || status=$?
    nft delete table inet litefs_reload || true
    return "$status"
}

# Certificates for visitors (DESIGN.md)

# configure_public ID [DOMAIN WITHOUT A CERTIFICATE...]: opens the site to visitors. Caddy then orders certificates,
# which the other machines must be ready for. Prints "postponed" if there have been too many orders, and "unchanged"
# if Caddy has all certificates and needs no reload.
configure_public() {
    update "$SITE/releases/$1/$(node_name)/public.Caddyfile" /etc/caddy/public.Caddyfile caddy_changed
    install_order_timer
    if (($# > 1)); then
        if [ -e "$CONFIG/caddy_changed" ] || (($(orders_within 3600) < 4)); then
            note_order
            touch "$CONFIG/caddy_changed"
        else
            echo postponed
        fi
    elif ! needs_reload; then
        echo unchanged
        return
    fi
    reload_caddy
}

# Prints those of the domains for which Caddy has no certificate. It has no other certificates for them.
without_certificate() {
    for domain; do
        curl --silent --insecure --max-time 5 --output /dev/null --noproxy '*' --resolve "$domain:443:127.0.0.1" \
            "https://$domain/litefs/" || echo "$domain"
    done
}

# certificate_facts DOMAIN...: prints "missing DOMAIN" for each one without a certificate, and "account DIGEST DIRECTORY"
# for each ACME account, with the digest of its key.
certificate_facts() {
    local domain digest key
    for domain in $(without_certificate "$@"); do echo "missing $domain"; done
    while read -r digest key; do
        key=${key#"$CADDY"/acme/}
        echo "account $digest ${key%/*}"
    done < <(as_caddy find "$CADDY/acme" -path '*/users/*/*.key' -size +0 -exec sha256sum {} + 2> /dev/null)
}

# certificate_errors DOMAIN. A reload cancels the order that is running.
certificate_errors() {
    journalctl --quiet --output=cat --unit=caddy --since=-1day | grep -iF "\"identifier\":\"$1\"" |
        grep -F '"level":"error"' | grep -vF 'context canceled' | tail -n 20 || true
}

# orders_within SECONDS
orders_within() { content "$CONFIG/orders" | awk -v since=$((EPOCHSECONDS - $1)) '$1 > since' | wc -l; }

# At its next reload, Caddy orders all that it lacks.
note_order() { echo "$EPOCHSECONDS" >> "$CONFIG/orders"; }

# The timer's job. Each order makes the next pause 15 minutes longer.
order_again() {
    local domains
    [ ! -e "$DEPLOY/token" ] && systemctl --quiet is-enabled litefs-site && systemctl --quiet is-active caddy || return 0
    # A new domain is not public before the last step of its deploy.
    mapfile -t domains < <(grep -oP 'https://\K[^\s,]+' /etc/caddy/public.Caddyfile | grep -xFf <(xargs -n 1 < "$CONFIG/domains"))
    if [ -z "$(without_certificate "${domains[@]}")" ]; then
        rm -f "$CONFIG/orders"
    elif (($(orders_within $((900 * $(content "$CONFIG/orders" | wc -l)))) == 0)); then
        note_order
        # reload_caddy could remove a deploy's marker. With a faulty Caddyfile, its restart would stop all domains.
        delaying_visitors systemctl reload caddy
    fi
}

install_order_timer() {
    local unit=$UNITS/litefs-certificates
    update <(
        echo 'set -euo pipefail'
        declare -p PATH CADDY CONFIG DEPLOY
        declare -f as_caddy content delaying_visitors forget_foreign_orders note_order order_again orders_within \
            without_certificate
        printf '%s\n' 'forget_foreign_orders || true' order_again
    ) "$CONFIG/order-certificates"
    update <(printf '%s\n' '[Unit]' 'Description=Order missing certificates' '[Service]' Type=oneshot TimeoutStartSec=5min \
        "ExecStart=/bin/bash $CONFIG/order-certificates") "$unit.service" timer_changed
    update <(printf '%s\n' '[Timer]' OnActiveSec=15min OnUnitActiveSec=15min RandomizedDelaySec=3min \
        '[Install]' WantedBy=timers.target) "$unit.timer" timer_changed
    if [ -e "$CONFIG/timer_changed" ]; then
        systemctl --quiet enable --now litefs-certificates.timer # also reloads the units
        rm "$CONFIG/timer_changed"
    fi
}

# send_certificate DOMAIN: prints a tar, or nothing. "local" is the machine's own authority, for "tls internal".
send_certificate() {
    local paths
    mapfile -t paths < <(as_caddy find "$CADDY/certificates" -mindepth 2 -maxdepth 2 -iname "$1" \
        -not -path '*/certificates/local/*' -printf '%P\n' 2> /dev/null)
    ((${#paths[@]} == 0)) || as_caddy tar --create --directory "$CADDY/certificates" -- "${paths[@]}"
}

# receive_certificate < TAR
receive_certificate() {
    touch "$CONFIG/caddy_changed"
    receive_directories certificates
}

# send_account DIRECTORY: prints a tar.
send_account() { as_caddy tar --create --directory "$CADDY/acme" -- "$1"; }

# receive_account < TAR. Caddy reads its account for each order, so it needs no reload.
receive_account() { receive_directories acme; }

# receive_directories PART OF THE STORAGE < TAR. Caddy does not start with half a file, so each directory with a key
# appears in one step.
receive_directories() {
    # shellcheck disable=SC2016 # the inner shell expands the variables
    as_caddy sh -ec 'umask 077; rm -rf "$0"; mkdir -p "$0"; cd "$0"; tar --extract; find . -exec sync --data {} +
        find . -name "*.key" -printf "%h\n" | sort -u | while read -r path; do
            mkdir -p "../$1/${path%/*}"; rm -rf "../$1/$path"; mv -T "$path" "../$1/$path"
        done
        rm -r "$0"' "$CADDY/received" "$1"
    forget_foreign_orders
}

# A renewal may name the certificate that it replaces, and the authority then refuses it unless the same account has
# ordered both. Caddy names none whose metadata lack the authority. So remove that where this machine lacks the account.
forget_foreign_orders() {
    # shellcheck disable=SC2016 # the inner shell expands the variables
    as_caddy sh -ec 'for file in "$0"/certificates/*/*/*.json; do
        grep -qsE "\"ca\": ?\"[^\"]" "$file" || continue
        account=$(sed -nE "s/.*\"account\": ?(\"[^\"]+\").*/\1/p" "$file")
        if [ -z "$account" ] || ! grep -qsF -- "$account" "$0"/acme/*/users/*/*.json; then
            sed -Ei "s/\"ca\": ?\"[^\"]*\"/\"ca\": \"\"/" "$file"
            sync --data "$file"
        fi
    done' "$CADDY"
}

# The DNS service (records/DESIGN.md)

# install_dns ID RELEASE PACKAGE: the release may have another version of litefs_django than the deploying computer.
install_dns() {
    local wheels=("$SITE/releases/$2"/litefs_django-*.whl)
    local venv=$DNS/$1 as_user=(setpriv --reuid=litefs-dns --regid=litefs-dns --clear-groups --reset-env)
    [ ! -e "$venv.installed" ] || return 0
    touch "$CONFIG/dns_changed"
    id litefs-dns &> /dev/null || useradd --system --user-group --home-dir "$DNS" --shell /usr/sbin/nologin litefs-dns
    rm -rf "$venv.installed" "$venv"
    install -d -o litefs-dns -g litefs-dns "$venv"
    cp "$SITE/releases/$2/python_build" "$venv.python_build"
    quietly "${as_user[@]}" "$(readlink "$SITE/pythons/$(content "$venv.python_build")/python")" -m venv "$venv"
    # PySyncObj needs this limit, as in templates/install.
    echo 'setuptools<78' | "${as_user[@]}" tee "$venv/limit.txt" > /dev/null
    quietly "${as_user[@]}" env PIP_CONSTRAINT="$venv/limit.txt" PIP_BUILD_CONSTRAINT="$venv/limit.txt" \
        "$venv/bin/pip" install --no-cache-dir --disable-pip-version-check --progress-bar off "${wheels[0]}[dns]" "$3"
    sync --file-system "$venv"
    touch "$venv.installed"
}

# configure_dns ID UNIT < CONFIGURATION
configure_dns() {
    local path
    update - "$CONFIG/dns.json" dns_changed -m 640 -g litefs-dns
    update <(echo "$2") "$UNITS/litefs-site-dns.service" dns_changed
    if [ "$1" != "$(link_name "$DNS/current")" ]; then
        touch "$CONFIG/dns_changed"
        replace_link "$1" "$DNS/current"
    fi
    if [ -e "$CONFIG/dns_changed" ] || ! systemctl --quiet is-active litefs-site-dns; then
        systemctl daemon-reload
        systemctl --quiet enable litefs-site-dns
        quietly systemctl restart litefs-site-dns
        rm -f "$CONFIG/dns_changed"
    fi
    for path in "$DNS"/*/; do
        [[ $path = "$DNS/current/" || $path = "$DNS/$1/" ]] || rm -rf "${path%/}".{installed,python_build} "$path"
    done
}

remove_dns() {
    [ ! -e "$UNITS/litefs-site-dns.service" ] || systemctl --quiet disable --now litefs-site-dns
    rm -f "$UNITS/litefs-site-dns.service" "$CONFIG"/dns.json* "$DNS"/*.installed
    rm -rf "$DNS"
    sync --data "$UNITS" "$CONFIG"
}

# Switching

store_intent() { write "$SITE/intent.json" <<< "$1"; sync --data "$SITE"; }

# switch ID PREVIOUS GENERATION. The server waits while there is no generation.
switch() {
    date +%s > "$DEPLOY/since"
    set_link previous "$2"
    set_link current "$1"
    if [ -n "$3" ]; then write "$SITE/generation" <<< "$3"; rm -f "$SITE/unswitched"; fi
    sync --data "$SITE"
}

# From now on, machines with a lower generation stop serving.
publish() { write "$SITE/published/litefs/generation" <<< "$1"; }

# Only those of the release that runs: an earlier one may lack their commands.
start_timers() {
    local file
    [[ -e $SITE/generation && ! -e $SITE/unswitched ]] || return 0
    for file in "$SITE/current/$(node_name)"/*.timer; do
        if [ -e "$UNITS/${file##*/}" ] && systemctl --quiet is-enabled litefs-site; then
            systemctl --quiet enable --now "${file##*/}"
            sync --data "$UNITS"/*.wants
        fi
    done
}

publish_and_start_timers() { publish "$1"; start_timers; }

switch_and_publish() { switch "$@"; publish "$3"; }

switch_and_end_hold() { switch "$@"; end_hold; }

# For a replica that has all migrations. Its server starts without litefs_migrate.
switch_migrated() { echo "$3" > "$DEPLOY/migrated"; switch_and_end_hold "$@"; }

# No server starts until the next switch, not even after a reboot.
pin() {
    [ -e "$SITE/unswitched" ] || link_name "$SITE/current" | write "$SITE/unswitched"
    sync --data "$SITE"
}

# change_data ID PREVIOUS GENERATION FUNCTION ...: prints nothing before its end, so a lost connection does not stop it.
change_data() {
    local output
    pin
    publish $(($3 - 1))
    output=$("${@:4}" 2>&1) || fail "$(tail -n 60 <<< "$output")"
    switch_and_publish "$1" "$2" "$3"
    echo "$output"
}

# follow ID PREVIOUS GENERATION PRIMARY: switches this machine once the primary has, also without the deploy.
follow() {
    local intent
    intent=$(content "$SITE/intent.json")
    is_waiting() { [[ -e $SITE/unswitched && $(content "$SITE/intent.json") = "$intent" ]]; }
    pin
    (
        while is_waiting && [ "$(published_by "$4")" != "$3" ]; do sleep 0.5; done
        exec 8>> "$DEPLOY/step"
        flock 8
        is_waiting || exit 0
        switch_and_publish "$1" "$2" "$3"
    ) &> /dev/null < /dev/null &
}

published_by() {
    curl --silent --max-time 2 --noproxy '*' --cert /etc/caddy/litefs-node.pem --cacert /etc/caddy/litefs-authority.pem \
        "https://$1/litefs/generation"
}

# then_move_uploads ID FUNCTION ...: after a restore, moves the uploads in its databases into the shared directory.
then_move_uploads() {
    "${@:2}" || return
    run "$1" python manage.py litefs_deploy --task=move_uploads <<< '{}' > /dev/null
}

# export_databases ID FILE...: copies these databases with a release that can open the mount.
export_databases() {
    local file
    # shellcheck disable=SC2016 # the inner shell expands $0
    run "$1" sh -c 'rm -rf "$0" && mkdir -m 700 "$0"' "$STATE/exported"
    for file in "${@:2}"; do
        quietly run "$1" python manage.py litefs_export -- "$file" "$STATE/exported/$file"
    done
}

restart() {
    date +%s > "$DEPLOY/since"
    [ ! -e "$RUN/last_failure" ] || as_site rm -f "$RUN/last_failure" # the next start may have other settings
    systemctl --quiet enable litefs-site
    sync --data "$UNITS"/*.wants
    quietly systemctl restart litefs-site
    start_timers
}

# Caddy's restart also ends the connections that were made with old certificates.
restart_with_caddy() {
    [ ! -e "$UNITS/litefs-site.socket" ] || delaying_visitors quietly systemctl restart caddy
    restart
}

# A request to the socket would start the node again.
end_node() { if [ -e "$UNITS/litefs-site.socket" ]; then systemctl stop litefs-site.socket litefs-site; else systemctl stop litefs-site; fi; }

stop() {
    local file
    for file in "$UNITS"/litefs-site-scheduled-*.timer; do [ ! -e "$file" ] || systemctl --quiet disable --now "${file##*/}"; done
    systemctl --quiet disable litefs-site
    sync --file-system "$UNITS"
    end_node
}

# start_instead ID: starts the node with this release. Its server waits until a deploy has switched.
start_instead() {
    pin
    [ "$1" = "$(link_name "$SITE/current")" ] || switch "$1" "$(content "$SITE/unswitched")" ""
    rm -f "$STATE/newest_generation" # a node that has missed a deploy could not become the primary
    restart
}

# bootstrap ID: does the same, without the members that the release lacks. The deploy later restarts the node normally.
bootstrap() {
    touch "$DEPLOY/hold-bootstrap"
    start_instead "$1"
}

# move_data TARGET
move_data() {
    # shellcheck disable=SC2016 # the inner shell expands the variables
    [ ! -e "$STATE/litefs" ] || "$SITE/current/run" sh -c 'mkdir -p "${1%/*}" && mv -T "$0" "$1"' "$STATE/litefs" "$1"
    sync --file-system "$STATE"
}

# Updates

# The machines' times are spread evenly over the day (DESIGN.md, "Updates"). Prints this one's.
update_time() {
    sort -k 2 "$CONFIG/hosts" | awk '$1 == "127.0.0.1" { position = NR - 1 }
        END { minutes = 150 + int(1440 * position / NR); printf "%02d:%02d UTC", minutes / 60 % 24, minutes % 60 }'
}

install_update_timer() {
    local unit=$UNITS/litefs-updates timer
    update <(
        echo 'set -euo pipefail'
        declare -p PATH LC_ALL DEBIAN_FRONTEND NEEDRESTART_SUSPEND CADDY_KEY CADDY_REPOSITORY CONFIG DEPLOY SITE STATE UNITS
        declare -f as_caddy await_cloud_init fail fetch_caddy_key install_packages installed_caddy note_needed_reboot \
            offered_caddy quietly seconds_since_boot sync_disks try_caddy update_automatically update_caddy \
            update_package_lists write
        echo update_automatically
    ) "$CONFIG/install-updates"
    # A stop must not interrupt dpkg.
    update <(printf '%s\n' '[Unit]' 'Description=Install security updates' '[Service]' Type=oneshot Nice=10 \
        KillMode=process TimeoutStartSec=2h "ExecStart=/bin/bash $CONFIG/install-updates") "$unit.service" updates_changed
    timer=$(printf '%s\n' '[Timer]' "OnCalendar=$(update_time)" '[Install]' WantedBy=timers.target)
    update - "$unit.timer" updates_changed <<< "$timer"
    if [ -e "$CONFIG/updates_changed" ]; then
        # apt's own timer has the same hour on all machines.
        printf '%s\n' 'APT::Periodic::Unattended-Upgrade "0";' 'Unattended-Upgrade::Automatic-Reboot "false";' |
            write /etc/apt/apt.conf.d/99litefs-updates
        systemctl stop litefs-updates.timer 2> /dev/null || true # it would make up for an earlier time at once
        systemctl --quiet enable --now litefs-updates.timer # also reloads the units
        rm "$CONFIG/updates_changed"
    fi
}

# The timer's job.
update_automatically() {
    while [ -e "$DEPLOY/token" ]; do
        ((SECONDS < 1200)) || return 0
        sleep 5
    done
    trap '(($? == 0)) || touch "$CONFIG/update_failed"; note_needed_reboot' EXIT
    [ ! -e "$CADDY_KEY" ] || fetch_caddy_key || true # it may have a new subkey; the last check reports a failure
    update_package_lists
    install_packages unattended-upgrades
    unattended-upgrade --verbose
    sync_disks
    [ ! -e "$UNITS/litefs-site.socket" ] || update_caddy
    quietly apt-get update --error-on=any # only now, so that one failing source does not hold back the others
    rm -f "$CONFIG/update_failed"
}

# Debian's packages do not create this file for a library, nor for a kernel before unattended-upgrades is installed.
note_needed_reboot() {
    if [ -n "$(find /boot -maxdepth 1 -name 'vmlinu[xz]-*' -cnewer /run/systemd/journal/socket)" ] ||
        grep -qsE ' r-xp .* /(usr|lib)/.* \(deleted\)$' /proc/[0-9]*/maps; then
        touch /run/reboot-required
    fi
}

# Prints "yes" if there are updates, or if packages have changed since the boot.
needs_update() {
    local changed
    [ ! -e "$CADDY_KEY" ] || fetch_caddy_key 2> /dev/null || true
    [ ! -e "$UNITS/litefs-site.socket" ] || pin_caddy
    update_package_lists
    quietly apt-get update --error-on=any
    # Not /var/lib/dpkg/status, which each run of dpkg rewrites.
    changed=$(find /var/lib/dpkg/info -name '*.list' -newer /run/systemd/journal/socket -print -quit)
    if [[ $(apt-get --simulate --with-new-pkgs upgrade) = *$'\nInst '* || -n $changed ]] ||
        [[ -e /run/reboot-required || -e $CONFIG/update_failed ]]; then
        echo yes
    fi
}

turn_visitors_away() { touch "$DEPLOY/hold-visitors"; }

upgrade() {
    [ ! -e "$UNITS/litefs-site.socket" ] || update_caddy
    quietly apt-get --yes --with-new-pkgs --option DPkg::Lock::Timeout=600 --option Dpkg::Options::=--force-confdef \
        --option Dpkg::Options::=--force-confold upgrade
    sync_disks
    rm -f "$CONFIG/update_failed"
}

# The node stops first: it needs Caddy to hand its role over.
restart_machine() {
    trap '' HUP PIPE
    end_node
    systemctl reboot
}

hold_workers() {
    touch "$DEPLOY/hold-workers"
    until as_site flock --wait 60 "$RUN/workers" true; do
        # The workers give a running task ten minutes (on_machine/workers.py).
        [[ -e $RUN/finishing_tasks && $SECONDS -lt 700 ]] ||
            fail "A scheduled command has been running for a minute. Deploy again when it has ended."
    done
}

hold_requests() {
    touch "$DEPLOY/hold-requests"
    until [[ $(from_site "$RUN/server") = held* ]]; do
        ((SECONDS < 40)) || fail "The server has not stopped within 40 seconds."
        sleep 0.05
    done
}

# start_reader mount PLAN, or start_reader copy|none: prints "serving" or "failed", or "preloaded" for a reader on the
# mount whose node will make the copies itself, or "unneeded" for a site without READS. After "copy" and "none", no
# server of the site uses the mount.
start_reader() {
    local source state
    (($# == 1)) || write "$DEPLOY/hold-plan" <<< "$2"
    write "$DEPLOY/hold-reader" <<< "$1"
    until read -r source state <<< "$(from_site "$RUN/reader")"; [ "$source" = "$1" ]; do
        [[ $source != copying || ! -e $RUN/server ]] || SECONDS=0 # a copy has no time limit while the node runs
        ((SECONDS < 180)) || fail "The processes for the pause have not started within 3 minutes."
        sleep 0.05
    done
    echo "$state"
}

end_hold() { rm -f "$DEPLOY"/hold-*; }

# The site's files (on_machine/site_files/DESIGN.md)

# install_site_files < ZIP FILE
install_site_files() { write "$DEPLOY/site-files.pyz"; }

site_files() {
    setpriv --reuid=litefs-site --regid=litefs-site --init-groups \
        /usr/bin/python3 -IS "$DEPLOY/site-files.pyz" "$SITE" "$STATE" "$@"
}

link_shared() { ! grep -qsF '"shared": {"' "$SITE/releases/$1/release.json" || site_files link_shared "$1"; }
link_directories() { grep -qsF '"directories": []' "$SITE/releases/$1/release.json" || site_files link "$1"; }
# or_warn TEXT COMMAND ...: a failure does not end the deploy. `set -e` has no effect in the command.
or_warn() { local error; { error=$("${@:2}" 2>&1 >&3) || echo "problem=$1 ${error##*$'\n'}"; } 3>&1; }
# written_files ID: prints those that this release would not see.
written_files() { site_files written "$1" "$(run "$1" pwd)"; }
# This needs no lock, so the program comes from the release.
unshared_files() {
    "$SITE/current/run" python -m litefs_django.deploy.on_machine.site_files "$SITE" "$STATE" unshared 2> /dev/null || true
}

# The release disappears in one step, because in half a release the site's files cannot be told from the others.
remove_release() {
    site_files rescue "$1" && rm -rf "$SITE/releases/.removed" && mv -T "$SITE/releases/$1" "$SITE/releases/.removed" &&
        rm -rf "$SITE/releases/.removed"
}

# Removes the releases that are not in use, their virtual environments and their Pythons. Then makes the deploy durable.
clean() {
    local path used
    rm -f "$SITE/next"
    used=" $(link_name "$SITE/current") $(link_name "$SITE/previous") $(link_name "$RUN/started") "
    for path in "$SITE"/releases/*; do
        # A server that is still stopping, or a long command, works in its release's directory.
        [[ $used = *" ${path##*/} "* ]] ||
            [ -n "$(find /proc/[0-9]*/cwd -maxdepth 0 -lname "$path/*" 2> /dev/null || true)" ] ||
            or_warn "Release ${path##*/} was not removed." remove_release "${path##*/}"
    done
    used=$(readlink "$SITE"/releases/*/venv || true)
    for path in "$SITE"/venvs/*/; do
        grep -qxF "${path%/}" <<< "$used" || rm -rf "${path%/}.installed" "$path"
    done
    for path in "$SITE"/pythons/*; do
        grep -qsxF "${path##*/}" "$SITE"/releases/*/python_build "$DNS"/*.python_build || rm -rf "$path/python" "$path"
    done
    if [ -e "$UNITS/litefs-site.socket" ]; then
        or_warn "Its kernel cannot limit the number of connections, so a crowd can fill its memory." limit_connections
    fi
    sync_disks
    or_warn "The files of earlier releases were not listed." site_files warn
}

# send_copies ID: prints a tar of what the task copy_all has made, and of DIRECTORIES.
send_copies() {
    local path more=(--anchored --no-wildcards)
    # copy_all has the shared ones, as they were at the moment of its databases.
    while read -r path; do
        more+=(--exclude "${path#"$STATE"/}")
    done < <(findmnt --list --noheadings --output TARGET --source litefs_directory)
    more+=(--directory "$STATE" directories)
    [ -d "$STATE/directories" ] || more=()
    # The status is 1 if the site has changed a file meanwhile.
    run "$1" tar --create --hard-dereference --directory "$STATE/download" . "${more[@]}" || (($? == 1))
}

# Prints the manifest of each complete copy, one a line (on_machine/copy_store.py).
list_copies() {
    as_site find "$STATE/copies" -mindepth 2 -maxdepth 2 -name .manifest.json -not -path '*/.incomplete/*' \
        -exec awk 1 {} + 2> /dev/null || true
}

# moment_of_primary DATABASE...: prints the Unix time, and then their positions. Fails on a replica, which has .primary.
moment_of_primary() {
    # shellcheck disable=SC2016 # the inner shell expands the variables
    as_site timeout 5 sh -ec 'cd "$0"; date +%s; for name; do cat "./$name-pos"; done; [ ! -e .primary ]' \
        "$STATE/databases" "$@"
}

# send_copy NAME: prints a tar.
send_copy() { as_site tar --create --directory "$STATE/copies/$1" .; }

# receive_copy NAME < TAR: the copy appears in one step.
receive_copy() {
    # shellcheck disable=SC2016 # the inner shell expands the variables
    as_site sh -ec 'umask 077; rm -rf "$0"; mkdir -p "$0" "${1%/*}"; tar --extract --directory "$0"
        find "$0" -exec sync --data {} +; mv -T "$0" "$1"; sync --data "${1%/*}" "${0%/*}"' "$STATE/imported" "$STATE/copies/$1"
}

# unpack ID < TAR
# shellcheck disable=SC2016 # the inner shell expands $0
unpack() { run "$1" sh -c 'rm -rf "$0" && mkdir "$0" && tar --extract --directory "$0"' "$STATE/imported"; }

# import_directories ID < TAR
import_directories() {
    unpack "$1"
    site_files receive "$STATE/imported"
    run "$1" rm -rf "$STATE/imported"
    sync --file-system "$STATE"
}

# import_data ID ALIAS < DATABASE, or import_data ID < TAR OF UPLOADS
import_data() {
    local copy=$STATE/imported
    run "$1" rm -rf "$copy"
    if [ $# = 2 ]; then
        # shellcheck disable=SC2016 # the inner shell expands $0
        run "$1" sh -c 'cat > "$0"' "$copy"
        quietly run "$1" python manage.py litefs_import --noinput -- "$2" "$copy"
    else
        unpack "$1"
        quietly run "$1" python manage.py litefs_migrate
        quietly run "$1" python manage.py litefs_files import "$copy"
    fi
    run "$1" rm -rf "$copy"
}
