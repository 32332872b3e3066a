# What litefs_deploy does for a site on a machine, as root. machine.py sends the scripts of this directory to bash,
# followed by one call. Each function can be interrupted, and can run again. Root runs no file that a site's user can
# change.
# shellcheck shell=bash
set -euo pipefail
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C.UTF-8
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
umask 022
cd /

UNITS=/etc/systemd/system
ZONES=/usr/share/zoneinfo

# choose_site NAME: sets the names that layout.py has, too.
choose_site() {
    SITE_NAME=$1
    SUFFIX=-$1
    [ "$1" != site ] || SUFFIX=''
    SITE_USER=litefs-$1
    UNIT=litefs-$1
    SITE=/srv/litefs-$1
    CONFIG=/etc/litefs-$1
    STATE=/var/lib/litefs-$1
    RUN=/run/litefs-$1
    SOCKET=/run/litefs-$1.socket
    DEPLOY=/run/litefs-deploy$SUFFIX
    DNS_USER=litefs-dns$SUFFIX
    DNS=/srv/litefs-dns$SUFFIX
    PUBLIC=/etc/caddy/public$SUFFIX.Caddyfile
    NODE_CERTIFICATE=/etc/caddy/litefs-node$SUFFIX.pem
    AUTHORITY=/etc/caddy/litefs-authority$SUFFIX.pem
    REQUEST_LOG=/var/log/caddy/litefs-$1.log
    TEMPORARY=("$STATE"/{download,exported,imported,rehearsal,restored})
}
choose_site "${LITEFS_SITE:-site}"

fail() { echo "$*" >&2; exit 1; }
# Prints a text file, if it exists. A deploy reads hundreds of them, so this starts no program.
content() {
    local parts=()
    mapfile -d '' parts 2> /dev/null < "$1" || true
    printf %s "${parts[@]}"
}
# The site's user owns some links, and must not add a line to the facts.
link_name() {
    local target
    target=$(readlink "$1") || true
    target=${target%/}
    target=${target##*/}
    echo "${target//[^a-zA-Z0-9._-]/}"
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
sync_system() { sync --file-system /etc /usr /var/lib; }
sync_disks() { sync --file-system /etc /usr /var/lib "$SITE" "$STATE"; }
# The mv of uutils does not replace a link to a directory.
replace_link() { ln -sfn "$1" "$2.new"; /usr/bin/python3 -ISc 'import os, sys; os.replace(*sys.argv[1:])' "$2.new" "$2"; }
# set_link NAME ID. Caddy has its own links (`publish_static`).
set_link() {
    local link
    for link in "$SITE/published/$1" "$SITE/$1"; do
        if [ -n "$2" ]; then replace_link "releases/$2" "$link"; else rm -f "$link"; fi
    done
}
as_site() { setpriv --reuid="$SITE_USER" --regid="$SITE_USER" --clear-groups "$@"; }
as_caddy() { setpriv --reuid=caddy --regid=caddy --init-groups "$@"; }
# shellcheck disable=SC1091 # the file exists only on the machines
node_name() { (. "$CONFIG/secrets"; echo "$NODE"); }

# update SOURCE TARGET [MARKER [OPTIONS OF INSTALL]]: creates the file MARKER before it changes TARGET.
update() {
    local text
    text=$(cat -- "$1")
    [ "$text" = "$(content "$2")" ] || { [ $# = 2 ] || touch "$3"; write "$2" "${@:4}" <<< "$text"; }
}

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
    rm -f "$DEPLOY"/{token,migrated,candidate,environment}
    end_hold
} 8>> "$DEPLOY/step"

# locked TOKEN FUNCTION ...: calls a function that changes the machine, unless the deploy has lost its lock.
locked() {
    # shellcheck disable=SC2015 # the failure of any step counts as a lost lock
    [ -d "$DEPLOY" ] && receive_input && exec 8>> "$DEPLOY/step" && flock 8 && [ "$(content "$DEPLOY/token")" = "$1" ] ||
        { echo "The connection was lost for a while." >&2; exit 255; }
    [ ! -e "$DEPLOY/candidate" ] || { read -r LITEFS_CANDIDATE < "$DEPLOY/candidate"; export LITEFS_CANDIDATE; }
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
    environment_facts
    [ ! -e "$AUTHORITY" ] || echo "certificates=yes"
    file_fact retired "$CONFIG/retired"
    [ ! -e "$DEPLOY/token" ] || echo "is_locked=yes"
    echo "litefs=$(cd "$SITE" 2> /dev/null && echo litefs-*/litefs)"
    file_fact next_secret "$CONFIG/next_secret"
    file_fact boot /proc/sys/kernel/random/boot_id
    [ ! -e /run/reboot-required ] || echo "needs_reboot=yes"
    [ ! -e "$SHARED/update_failed" ] || echo "failed_update=yes"
    ! has_visitors || has_good_caddy || echo "old_caddy=yes"
    public_facts
    neighbour_facts
    echo "deleted=$(content "$SHARED/deleted" | tr '\n' ' ')"
    file_fact intent "$SITE/intent.json"
    echo "server=$(from_site "$RUN/server")"
}

# Those that the commands of the other sites get, too.
public_facts() {
    file_fact domains "$CONFIG/domains"
    file_fact port "$CONFIG/port"
    echo "hosts=$(content "$CONFIG/hosts" | tr '\n' ' ')"
    [[ ! -e $CONFIG/dns.json && ! -e $DNS ]] || echo "dns=yes"
    [ ! -e "$CONFIG/off" ] || echo "off=yes"
    file_fact need "$CONFIG/need"
    file_fact last_served "$SITE/unswitched"
    file_fact generation "$SITE/generation"
    release_facts
    echo "service=$(systemctl is-active "$UNIT" 2> /dev/null)"
}

# Up to machine format 15, the variables are in the release.
environment_facts() {
    local file=$CONFIG/environment
    [ -e "$file" ] || file=$SITE/current/environment
    [ ! -e "$file" ] || echo "environment=$(base64 --wrap=0 "$file")"
    ! has_old_variables || echo "old_variables=yes"
}

# Succeeds if the variables have changed since the start of the node.
has_old_variables() {
    local serial
    read -r _ serial _ 2> /dev/null < "$CONFIG/environment" && [ "$serial" != "$(link_name "$RUN/started_serial")" ]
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
has_crashed() { [ "$(count_restarts)" = 0 ] || echo yes; }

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
    journalctl --quiet --priority=info --output=cat --unit="$UNIT" --lines="$1" --since="@$(cat "$DEPLOY/since")"
}
count_restarts() { systemctl show --property=NRestarts --value "$UNIT"; }

# recent_requests SINCE UNTIL COUNT: prints the last lines of Caddy's log between these Unix times.
recent_requests() {
    [ -e "$REQUEST_LOG" ] || return 0
    # A file that is full gets its time into its name. tail does not read the lines before those that it prints.
    local file count=$3
    [ "$2" = "" ] || count=+1
    for file in "${REQUEST_LOG%.log}"-*.log "$REQUEST_LOG"; do
        as_caddy tail -n "$count" "$file" 2> /dev/null || true
    done | awk -F '"ts":' -v since="$1" -v until="${2:-1e12}" '$2 + 0 >= since + 0 && $2 + 0 <= until + 0' | tail -n "$3"
}

# status ID: prints the JSON of this release's litefs_status. The node answers sooner, if it has the same settings,
# secrets and packages. Witnesses lack the socket.
status() {
    local started answer
    started=$SITE/releases/$(link_name "$RUN/started")
    if [[ -S $RUN/status.socket && ! -e $CONFIG/next_secret ]] && ! has_old_variables &&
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
    PYTHONPATH=${wheels[0]}/litefs_django/deploy/as_root /usr/bin/python3 -PS -m worker_check "$SITE/releases/$1" "$RUN"
}

# await_server GENERATION: prints "serving", "failed", "outdated" or "crashing", or nothing after 20 seconds. Without a
# generation, any state of the server ends the wait.
await_server() {
    local restarts state
    restarts=$(count_restarts)
    # shellcheck disable=SC2018 # a state has only ASCII letters
    state=$(as_site bash --norc -c "$(declare -f watch_server); watch_server \"\$@\"" bash "$RUN/server" "$1" | tr -cd a-z)
    if [ -n "$state" ]; then
        echo "$state"
    elif (($(count_restarts) >= restarts + 2)); then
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

# claim DOMAINS PORT HOSTS RETIRED < SECRETS
claim() {
    exclusively reserve "$1" "$2"
    update <(echo "$4") "$CONFIG/retired"
    write_secrets
    update - "$CONFIG/hosts" <<< "$3"
    install -d -m 700 -o "$SITE_USER" -g "$SITE_USER" "$STATE"
    mkdir -p "$SITE"/{releases,venvs,published/{litefs,releases}}
    [ ! -e "$SITE/current" ] || "$SITE/current/add-hosts"
}

write_secrets() { write "$CONFIG/secrets" -m 640 -g "$SITE_USER"; }
write_environment() { write "$CONFIG/environment" -m 640 -g "$SITE_USER"; }
# try_environment ID < VARIABLES: only the steps of this command run the release with these (templates/environment).
try_environment() { write "$DEPLOY/environment" -m 640 -g "$SITE_USER"; write "$DEPLOY/candidate" <<< "$1"; }
use_environment() { write_environment; rm -f "$DEPLOY/candidate"; }
write_next_secret() { write "$CONFIG/next_secret" -m 600; }
remove_next_secret() { rm -f "$CONFIG/next_secret"; sync --data "$CONFIG"; }

# Caddy follows no link, such as those of "collectstatic --link". sed replaces a link to a file by a copy. A link to the
# site's code or data is not published as a whole.
copy_linked_static() {
    as_site find "$1/static" -type l -xtype f -exec sed -i '' {} +
    # shellcheck disable=SC2016 # the inner shell expands the variables
    as_site find "$1/static" -type l -xtype d -exec sh -ec 'case $(readlink -f "$2")/ in "$0"/* | "$1"/*) ;;
        *) cp -rL "$2" "$2.copy"; rm "$2"; mv "$2.copy" "$2" ;; esac' "$STATE" "$1/site" {} ';'
}

# Requirements can have passwords, which also reach the virtual environments. So can a site's own templates.
protect_requirements() {
    local path paths=()
    for path in "$SITE/venvs" "$SITE"/releases/*/{requirements.txt,install,build,gunicorn.conf.py}; do
        [ ! -e "$path" ] || paths+=("$path")
    done
    chgrp "$SITE_USER" "${paths[@]}"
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
    install -d -m 750 -g "$SITE_USER" "$release"
    [ "$1" = "$(link_name "$SITE/current")" ] || touch "$release/unused"
    write "$release/archive.tar.gz" -m 600
    tar --extract --touch --no-same-owner --file "$release/archive.tar.gz" --directory "$release"
    mkdir "$release/static"
    protect_requirements
    chmod 750 "$release/site"
    chown -R "$SITE_USER": "$release/site" "$release/static"
    # Other users cannot read the files that the site writes (templates/run). Those in here get Caddy's group.
    [ ! -e "$release/$(node_name)/Caddyfile" ] || { chgrp caddy "$release/static"; chmod g+s "$release/static"; }
    chmod 755 "$release"
    ln -s "$venv" "$release/venv"
    install_venv "$release" "$venv"
    link_directories "$1"
    [ ! -e "$release/$(node_name)/Caddyfile" ] || quietly "$release/run" "$release/build"
    copy_linked_static "$release"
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
    chown -R root:"$SITE_USER" "$1/site"
    touch "$1/read_only"
}

# install_venv RELEASE VENV
install_venv() {
    [ ! -e "$2.installed" ] || return 0
    quietly "$1/install-python"
    rm -rf "$2"
    install -d -o "$SITE_USER" -g "$SITE_USER" "$2"
    quietly "$1/run" "$1/install" "$2"
    sync --file-system "$2"
    touch "$2.installed"
}

install_certificates() {
    write "$NODE_CERTIFICATE" -m 640 -g caddy <<< "$1"
    write "$AUTHORITY" <<< "$2"
}

# The node requires it only once it has worked here, so a refusal leaves the site as it was.
require_firewall() {
    local unit=litefs-firewall@$SITE_USER.service since=$EPOCHSECONDS
    if ! systemctl start "$unit" 2> /dev/null; then
        journalctl --sync || true
        fail "$unit does not start."$'\n'"$(journalctl --quiet --output=cat --identifier=litefs-firewall --since="@$since")"
    fi
    # A file of its own also applies to a site's own template of litefs-site.service. "configure" reloads the units.
    update <(printf '%s\n' '[Unit]' "Requires=$unit" "After=$unit") \
        "$UNITS/$UNIT.service.d/litefs-firewall.conf" "$CONFIG/units_changed"
}

static_unit() { systemd-escape --path --suffix=mount "$SITE/published/releases"; }

# The site can write into its static files. Through a link there, Caddy would serve the keys of all sites. So Caddy gets
# a view of the releases in which links do not work.
publish_static() {
    local view=$SITE/published/releases
    [[ $(findmnt --noheadings --output OPTIONS "$view") != *nosymfollow* ]] || return 0
    printf '%s\n' '[Unit]' 'Description=The static files for Caddy' Before=caddy.service '[Mount]' "What=$SITE/releases" \
        "Where=$view" Type=none Options=bind,ro,nosymfollow '[Install]' WantedBy=caddy.service | write "$UNITS/$(static_unit)"
    quietly systemctl enable --now "$(static_unit)"
    [[ $(findmnt --noheadings --output OPTIONS "$view") = *nosymfollow* ]] ||
        fail "$view is mounted without nosymfollow, which needs Linux 5.10 or later. Update the machine's kernel."
}

# check_configuration ID FIREWALL_UNIT < caddy_repair.py: checks the files of a release that `configure` would install.
check_configuration() {
    [ -e "$SITE/releases/$1/$(node_name)/Caddyfile" ] || return 0
    exclusively install_shared_units "$2"
    require_firewall
    publish_static
    set_link next "$1"
    exclusively check_caddyfiles "$1"
}

# Installs the units and Caddy's configuration. A marker makes the next call finish an interrupted one.
configure() {
    local files file
    files=$SITE/releases/$1/$(node_name)
    rm -f "$CONFIG/off"
    "$SITE/releases/$1/add-hosts"
    exclusively allow_mounts
    for file in "$UNITS/$UNIT"-scheduled-*.{timer,service}; do
        if [[ -e $file && ! -e $files/${file##*/} ]]; then
            [[ $file != *.timer ]] || systemctl --quiet disable --now "${file##*/}"
            touch "$CONFIG/units_changed"
            rm "$file"
        fi
    done
    for file in "$files/$UNIT"*; do update "$file" "$UNITS/${file##*/}" "$CONFIG/units_changed"; done
    if [ -e "$CONFIG/units_changed" ]; then
        systemctl daemon-reload
        for file in "$UNITS/$UNIT"-scheduled-*.timer; do
            [ ! -e "$file" ] || systemctl try-restart "${file##*/}"
        done
        rm "$CONFIG/units_changed"
    fi
    exclusively configure_shared "$1"
}

# Since 25.04, Ubuntu lets fusermount3 mount only in a few directories.
allow_mounts() {
    local profile=/etc/apparmor.d/fusermount3 own=/etc/apparmor.d/local/fusermount3 rules
    rules="mount fstype={fuse,fuse.*} -> $STATE/**/, umount $STATE/**/,"
    [ -e "$profile" ] || return 0
    grep -qsF "$rules" "$own" || { content "$own"; echo "$rules"; } | write "$own"
    ! aa-enabled --quiet 2> /dev/null || quietly apparmor_parser --replace "$profile"
}

# The DNS service (records/DESIGN.md)

# install_dns ID RELEASE PACKAGE: the release may have another version of litefs_django than the deploying computer.
install_dns() {
    local wheels=("$SITE/releases/$2"/litefs_django-*.whl)
    local venv=$DNS/$1 as_user=(setpriv --reuid="$DNS_USER" --regid="$DNS_USER" --clear-groups --reset-env)
    [ ! -e "$venv.installed" ] || return 0
    touch "$CONFIG/dns_changed"
    exclusively add_user "$DNS_USER" "$DNS"
    rm -rf "$venv.installed" "$venv"
    install -d -o "$DNS_USER" -g "$DNS_USER" "$venv"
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
    update - "$CONFIG/dns.json" "$CONFIG/dns_changed" -m 640 -g "$DNS_USER"
    update <(echo "$2") "$UNITS/$UNIT-dns.service" "$CONFIG/dns_changed"
    if [ "$1" != "$(link_name "$DNS/current")" ]; then
        touch "$CONFIG/dns_changed"
        replace_link "$1" "$DNS/current"
    fi
    if [ -e "$CONFIG/dns_changed" ] || ! systemctl --quiet is-active "$UNIT-dns"; then
        systemctl daemon-reload
        systemctl --quiet enable "$UNIT-dns"
        quietly systemctl restart "$UNIT-dns"
        rm -f "$CONFIG/dns_changed"
    fi
    for path in "$DNS"/*/; do
        [[ $path = "$DNS/current/" || $path = "$DNS/$1/" ]] || rm -rf "${path%/}".{installed,python_build} "$path"
    done
}

remove_dns() {
    [ ! -e "$UNITS/$UNIT-dns.service" ] || systemctl --quiet disable --now "$UNIT-dns"
    rm -f "$UNITS/$UNIT-dns.service" "$CONFIG"/dns.json* "$DNS"/*.installed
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
        if [ -e "$UNITS/${file##*/}" ] && systemctl --quiet is-enabled "$UNIT"; then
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
    curl --silent --max-time 2 --noproxy '*' --cert "$NODE_CERTIFICATE" --cacert "$AUTHORITY" \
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
    systemctl --quiet enable "$UNIT"
    sync --data "$UNITS"/*.wants
    quietly systemctl restart "$UNIT"
    start_timers
}

# Caddy's restart also ends the connections that were made with old certificates.
restart_with_caddy() {
    [ ! -e "$UNITS/$UNIT.socket" ] || exclusively delaying_visitors quietly systemctl restart caddy
    restart
}

# A request to the socket would start the node again.
end_node() { if [ -e "$UNITS/$UNIT.socket" ]; then systemctl stop "$UNIT.socket" "$UNIT"; else systemctl stop "$UNIT"; fi; }

stop() {
    local file
    for file in "$UNITS/$UNIT"-scheduled-*.timer; do [ ! -e "$file" ] || systemctl --quiet disable --now "${file##*/}"; done
    systemctl --quiet disable "$UNIT"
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

# Holds

turn_visitors_away() { touch "$DEPLOY/hold-visitors"; }

hold_workers() {
    touch "$DEPLOY/hold-workers"
    umask 077 # flock may create the file, and another site must not be able to lock it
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
    setpriv --reuid="$SITE_USER" --regid="$SITE_USER" --init-groups \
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
    set_link next ''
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
    if [ -e "$UNITS/$UNIT.socket" ]; then
        or_warn "Its kernel cannot limit the number of connections, so a crowd can fill its memory." \
            exclusively /bin/bash "$SHARED/limit-connections"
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

# remove_copy NAME. It disappears in one step, and the end of the lock deletes its files.
remove_copy() {
    as_site rm -rf "$STATE/imported"
    [ ! -e "$STATE/copies/$1" ] || as_site mv -T "$STATE/copies/$1" "$STATE/imported"
}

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

# Taking the site off the machine

# Keeps the data, the secrets and the releases, so a deploy brings the site back.
uninstall() {
    local unit
    write "$CONFIG/off" <<< yes
    exclusively remove_caddyfiles
    remove_dns
    [ ! -e "$UNITS/$UNIT.service" ] || stop
    systemctl stop "$UNIT-scheduled-*.service"
    unit=$(static_unit)
    ! mountpoint --quiet "$SITE/published/releases" || umount --lazy "$SITE/published/releases"
    [ ! -e "$UNITS/$unit" ] || systemctl --quiet disable "$unit"
    rm -f "$UNITS/$unit" "$UNITS/$UNIT".{service,socket,service.d/litefs-firewall.conf} "$UNITS/$UNIT"-scheduled-* "$SOCKET"
    rmdir "$UNITS/$UNIT.service.d" 2> /dev/null || true # the owner's own files stay
    systemctl daemon-reload
    sync --file-system "$UNITS"
}

# Call `uninstall` first.
delete_site() {
    local path
    as_site bash --norc -c 'kill -KILL -1' 2> /dev/null || true
    for path in $(findmnt --list --noheadings --output TARGET --types fuse,fuse.litefs | grep "^$STATE/" || true); do
        umount --lazy "$path"
    done
    as_site find /tmp /var/tmp /dev/shm -xdev -user "$SITE_USER" -delete 2> /dev/null || true
    [ ! -e "$STATE" ] || find "$STATE/" -xdev -mindepth 1 -delete # the owner may have moved it to another disk
    mountpoint --quiet "$STATE" || rm -rf "$STATE"
    : > "$CONFIG/hosts"
    [ ! -e "$SITE/current/add-hosts" ] || "$SITE/current/add-hosts"
    rm -rf "$SITE" "$RUN" "$NODE_CERTIFICATE" "$AUTHORITY" "$REQUEST_LOG" "${REQUEST_LOG%.log}"-*.log
    sync --file-system /srv /var/lib
    # Until here, the next command recognizes the site.
    exclusively forget_site
    sync_system
}
