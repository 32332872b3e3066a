# How the sites of a machine live together (DESIGN.md, "Several sites").
# shellcheck shell=bash

CONFIGS=/etc
SHARED=/etc/litefs-machine
SHARED_VERSION=1 # of the files in SHARED, and of their units. A later version must also serve the sites of this one.

# exclusively FUNCTION ...: calls a function that changes what the sites share. Only root can open the lock.
exclusively() (
    mkdir -p "$SHARED"
    umask 077
    exec 5>> "$SHARED/lock"
    umask 022
    flock 5
    (exec 5>&-; "$@") # a process that stays behind must not keep the lock
)

has_later_shared_files() { (($(content "$SHARED/version") + 0 > SHARED_VERSION)); }

# Like `update`, but the files of a later version stay.
update_shared() { has_later_shared_files || update "$@"; }

# configure_shared ID
configure_shared() {
    update_shared - "$SHARED/version" <<< "$SHARED_VERSION"
    install_update_timer
    [ ! -e "$SITE/releases/$1/$(node_name)/Caddyfile" ] || configure_caddy "$1"
}

site_names() {
    local path
    for path in "$CONFIGS"/litefs-*/domains; do
        path=${path%/domains}
        [ ! -e "$path/domains" ] || echo "${path##*/litefs-}"
    done
}

# Prints the facts of each other site, with its name and a dot before each line.
neighbour_facts() {
    local name
    for name in $(site_names); do
        [ "$name" = "$SITE_NAME" ] || (choose_site "$name"; public_facts; facts_for_neighbours) | sed "s/^/$name./"
    done
}

facts_for_neighbours() {
    echo "proxies=$(sed -n 's/^trusted_proxies static 127.0.0.1 //p' "/etc/caddy/proxies$SUFFIX.Caddyfile" 2> /dev/null)"
    [ ! -e "$CONFIG/secrets" ] || echo "node=$(node_name)"
}

# add_user NAME HOME
add_user() { id "$1" &> /dev/null || useradd --system --user-group --home-dir "$2" --shell /usr/sbin/nologin "$1"; }

# reserve DOMAINS PORT. The deploy has checked the port, but another first deploy may have been quicker.
reserve() {
    local name
    for name in $(site_names); do
        [[ $name = "$SITE_NAME" || $(content "$CONFIGS/litefs-$name/port") != "$2" ]] ||
            fail "The site \"$name\" has just taken port $2. Run the command again, which names a free one."
    done
    add_user "$SITE_USER" "$STATE"
    update - "$CONFIG/port" <<< "$2"
    update - "$CONFIG/domains" <<< "$1"
}

# The user and the name stay taken, or another site would get the files of this one's backup, and its journal.
forget_site() {
    { content "$SHARED/deleted"; echo "$SITE_NAME=$(cut -d ' ' -f 1 "$CONFIG/domains")"; } | write "$SHARED/deleted"
    rm -rf "$CONFIGS/.litefs-removed"
    mv -T "$CONFIG" "$CONFIGS/.litefs-removed"
    rm -rf "$CONFIGS/.litefs-removed"
}

# Prints the bytes that the processes of this site use, without the files that they have mapped.
used_memory() {
    { cat /proc/[0-9]*/status 2> /dev/null || true; } | awk -v user="$(id -u "$SITE_USER")" \
        '$1 == "Uid:" { is_own = $2 == user } is_own && $1 == "RssAnon:" { sum += $2 } END { printf "%.0f", 1024 * sum }'
}

# Prints SITE=BYTES for each site.
needs() {
    local name
    for name in $(site_names); do echo "$name=$(($(content "$CONFIGS/litefs-$name/need") + 0))"; done | xargs
}

# set_need BYTES: prints the needs of all sites. Call `limit_slices` next.
set_need() { update - "$CONFIG/need" <<< "$1"; needs; }

# limit_slices NEEDS SLICE=NEED,LIMIT...: each gets an equal share of the processors and the disks, and these bytes of
# memory. The other slices lose their limits. If the NEEDS have changed, another site's command sets the limits.
limit_slices() {
    local entry directory need limit
    [ "$1" = "$(needs)" ] || return 0
    shift
    [ "$*" != "$(content "$SHARED/limits")" ] || return 0
    rm -f "$SHARED/limits"
    for directory in /etc/systemd/system.control/litefs{,-*}.slice.d; do
        directory=${directory%.d}
        [[ ! -e $directory.d || " $*" = *" ${directory##*/}="* ]] || quietly systemctl revert "${directory##*/}"
    done
    for entry; do
        IFS=, read -r need limit <<< "${entry#*=}"
        quietly systemctl set-property "${entry%=*}" "MemoryMin=$need" "MemoryMax=$limit" MemorySwapMax=0 \
            CPUWeight=100 IOWeight=100
    done
    sync --file-system /etc
    write "$SHARED/limits" <<< "$*"
}
