# Caddy's configuration, and the certificates for visitors. All sites of the machine share one Caddy.
# shellcheck shell=bash

CADDY=/var/lib/caddy/.local/share/caddy

# Succeeds if a site of this machine uses Caddy.
has_visitors() { compgen -G "$UNITS/litefs-*.socket" > /dev/null; }

# install_shared_units FIREWALL_UNIT < caddy_repair.py. These files belong to no release.
install_shared_units() {
    local directory=$UNITS/caddy.service.d marker=$SHARED/units_changed
    update_shared - "$SHARED/repair-caddy"
    update_shared <(printf '%s\n' '[Unit]' StartLimitIntervalSec=0 '[Service]' \
        "ExecStartPre=-/usr/bin/python3 -IS $SHARED/repair-caddy $CADDY") "$directory/litefs-repair.conf" "$marker"
    update_shared <(printf '[Service]\nRestart=always\nRestartSec=1\n') "$directory/litefs-site.conf" "$marker"
    update_shared <(
        echo 'set -euo pipefail'
        declare -p PATH CONFIGS
        declare -f content limit_connections memory
        echo limit_connections
    ) "$SHARED/limit-connections"
    update_shared <(printf '%s\n' '[Service]' "ExecStartPre=-+/bin/bash $SHARED/limit-connections") \
        "$directory/litefs-limit.conf" "$marker"
    update_shared <(printf %s "$1") "$UNITS/litefs-firewall@.service" "$marker"
    [ ! -e "$marker" ] || { systemctl daemon-reload; rm "$marker"; }
}

# Prints the version in the first line of a shared Caddyfile; 0 for any other file.
caddyfile_version() {
    if [[ $(content "$1") =~ ^'# Written by litefs_deploy, version '([0-9]+) ]]; then echo "${BASH_REMATCH[1]}"; else echo 0; fi
}

# place_caddyfiles ID DIRECTORY MARKER: installs the release's files, but public.Caddyfile only in place of one from
# before the shared file. After a power cut between any two files, Caddy still starts for the other sites.
place_caddyfiles() {
    local files name shared=$SITE/releases/$1/shared.Caddyfile marker=$3 own present
    files=$SITE/releases/$1/$(node_name)
    update "$files/Caddyfile" "$2/nodes$SUFFIX.Caddyfile" "$marker" -m 640 -g caddy
    for name in options proxies routes; do
        update "$files/$name.Caddyfile" "$2/$name$SUFFIX.Caddyfile" "$marker" -m 640 -g caddy
    done
    own=$(caddyfile_version "$shared")
    present=$(caddyfile_version "$2/Caddyfile")
    if ((present == 0)) && [ -e "$2/public$SUFFIX.Caddyfile" ]; then
        update "$files/public.Caddyfile" "$2/public$SUFFIX.Caddyfile" "$marker" -m 640 -g caddy
    fi
    # Only the first site may have its own template.
    if ((own > present)) || [[ $own = "$present" && -z $SUFFIX ]]; then
        update "$shared" "$2/Caddyfile" "$marker" -m 640 -g caddy
    fi
}

# check_caddyfiles ID: loads the release's files together with those of the other sites, in a copy.
check_caddyfiles() {
    local copy=$DEPLOY/caddy marker=$DEPLOY/caddy_differs
    rm -rf "$copy" "$marker"
    cp --archive "$(readlink -f /etc/caddy)" "$copy" # the cp of uutils fails with "/etc/caddy/."
    place_caddyfiles "$1" "$copy" "$marker"
    update "$SITE/releases/$1/$(node_name)/public.Caddyfile" "$copy/${PUBLIC##*/}" "$marker" -m 640 -g caddy
    [ ! -e "$marker" ] || HOME=/var/lib/caddy quietly as_caddy caddy validate --config "$copy/Caddyfile"
    rm -r "$copy"
}

# configure_caddy ID
configure_caddy() {
    /bin/bash "$SHARED/limit-connections" 2> /dev/null || true # "clean" reports it
    pin_caddy
    [ -e /etc/caddy/Caddyfile.before-litefs ] || write /etc/caddy/Caddyfile.before-litefs < /etc/caddy/Caddyfile
    place_caddyfiles "$1" /etc/caddy "$CONFIG/caddy_changed"
    reload_caddy
}

# A file goes before those whose snippets it imports.
remove_caddyfiles() {
    local name
    for name in public routes proxies options nodes; do
        [ -e "/etc/caddy/$name$SUFFIX.Caddyfile" ] || continue
        touch "$CONFIG/caddy_changed"
        rm "/etc/caddy/$name$SUFFIX.Caddyfile"
        sync --data /etc/caddy
    done
    rm -f "$CONFIG/public"
    [ -e "$CONFIG/caddy_changed" ] || return 0
    if compgen -G '/etc/caddy/nodes*.Caddyfile' > /dev/null; then
        reload_caddy
    else
        systemctl --quiet disable --now caddy
        rm "$CONFIG/caddy_changed"
    fi
}

# Each connection takes Caddy's memory, even while it is idle (DESIGN.md, "The limit on connections").
limit_connections() {
    local gigabytes limit address others='' rules kernel=/proc/sys/net/netfilter/nf_conntrack
    gigabytes=$((($(memory) + 500000000) / 1000000000))
    limit=$((5000 * (gigabytes > 1 ? gigabytes : 1)))
    while read -r address; do
        if [[ $address = *:* ]]; then others+="ip6 saddr $address accept;"; else others+="ip saddr $address accept;"; fi
    done < <(cut -d ' ' -f 1 "$CONFIGS"/litefs-*/hosts | sort -u)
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

needs_reload() { [ -e "$CONFIG/caddy_changed" ] || ! systemctl --quiet is-active caddy; }

reload_caddy() {
    if needs_reload; then
        systemctl --quiet enable caddy
        systemctl reset-failed caddy 2> /dev/null || true # fails if the unit is not loaded
        # The package's own configuration has no socket through which it could be replaced.
        if ! { [ -S /var/lib/caddy/admin.socket ] && delaying_visitors systemctl reload caddy 2> /dev/null; }; then
            ! serves_other_sites || take_back_caddyfiles
            quietly systemctl restart caddy
        fi
        rm -rf "$SHARED/loaded.new"
        mkdir -m 700 "$SHARED/loaded.new"
        cp --archive /etc/caddy/*Caddyfile "$SHARED/loaded.new"
        rm -rf "$SHARED/loaded"
        mv -T "$SHARED/loaded.new" "$SHARED/loaded"
        rm -f "$CONFIG/caddy_changed"
    fi
}

serves_other_sites() {
    systemctl --quiet is-active caddy && compgen -G "$SHARED/loaded/nodes*" | grep -qvxF "$SHARED/loaded/nodes$SUFFIX.Caddyfile"
}

# Caddy keeps running with the files that it has loaded last. It would not start with those that it has refused.
take_back_caddyfiles() {
    local name
    for name in {public,routes,proxies,options,nodes}"$SUFFIX.Caddyfile" Caddyfile; do
        if [ -e "$SHARED/loaded/$name" ]; then
            update "$SHARED/loaded/$name" "/etc/caddy/$name" "$CONFIG/caddy_changed" -m 640 -g caddy
        else
            rm -f "/etc/caddy/$name"
        fi
    done
    fail "Caddy has refused this site's configuration, and keeps its earlier one for the machine's other sites.
$(journalctl --quiet --output=cat --unit=caddy --since=-2min | grep -i error | tail -n 3)"
}

# A reload closes the connections that have not sent their first request yet, and a restart refuses new ones. So the
# first packet of each new connection is dropped during the command, and the visitor sends it again after a second. If
# this script dies, the rule expires. Without nftables in the kernel, the command runs anyway.
delaying_visitors() {
    local status=0
    if [ -n "$(ss -Hltn 'sport = 443')" ] && nft -f - <<< 'table inet litefs_reload {
        set ports { type inet_service; flags timeout; elements = { 80 timeout 10s, 443 timeout 10s }; }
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
configure_public() { exclusively open_to_visitors "$@"; }

open_to_visitors() {
    update "$SITE/releases/$1/$(node_name)/public.Caddyfile" "$PUBLIC" "$CONFIG/caddy_changed" -m 640 -g caddy
    # The site's users cannot read that file, because it may have passwords.
    update <(grep -oE 'https://[a-z0-9.-]+ |issuer acme|^\s*dir\s+\S+' "$PUBLIC") "$CONFIG/public"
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

# The timer's job, for one site. Each order makes the next pause 15 minutes longer.
order_again() {
    local domains
    [ ! -e "$DEPLOY/token" ] && systemctl --quiet is-enabled "$UNIT" && systemctl --quiet is-active caddy || return 0
    # A new domain is not public before the last step of its deploy.
    mapfile -t domains < <(grep -oP 'https://\K[^\s,]+' "$PUBLIC" | grep -xFf <(xargs -n 1 < "$CONFIG/domains"))
    if [ -z "$(without_certificate "${domains[@]}")" ]; then
        rm -f "$CONFIG/orders"
    elif (($(orders_within $((900 * $(content "$CONFIG/orders" | wc -l)))) == 0)); then
        note_order
        # reload_caddy could remove a deploy's marker. With a faulty Caddyfile, its restart would stop all domains.
        exclusively delaying_visitors systemctl reload caddy
    fi
}

install_order_timer() {
    local unit=$UNITS/litefs-certificates marker=$SHARED/timer_changed
    update_shared <(
        echo 'set -euo pipefail'
        declare -p PATH CADDY CONFIGS SHARED
        declare -f as_caddy choose_site content delaying_visitors exclusively forget_foreign_orders note_order \
            order_again orders_within site_names without_certificate
        # shellcheck disable=SC2016 # the script expands the variables
        printf '%s\n' 'forget_foreign_orders || true' \
            'for name in $(site_names); do choose_site "$name"; [ ! -e "$PUBLIC" ] || order_again; done'
    ) "$SHARED/order-certificates"
    update_shared <(printf '%s\n' '[Unit]' 'Description=Order missing certificates' '[Service]' Type=oneshot \
        TimeoutStartSec=5min "ExecStart=/bin/bash $SHARED/order-certificates") "$unit.service" "$marker"
    update_shared <(printf '%s\n' '[Timer]' OnActiveSec=15min OnUnitActiveSec=15min RandomizedDelaySec=3min \
        '[Install]' WantedBy=timers.target) "$unit.timer" "$marker"
    if [ -e "$marker" ]; then
        systemctl --quiet enable --now litefs-certificates.timer # also reloads the units
        rm "$marker"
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
    exclusively receive_directories certificates
}

# send_account DIRECTORY: prints a tar.
send_account() { as_caddy tar --create --directory "$CADDY/acme" -- "$1"; }

# receive_account < TAR. Caddy reads its account for each order, so it needs no reload.
receive_account() { exclusively receive_directories acme; }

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
