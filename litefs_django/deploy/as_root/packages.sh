# Debian's packages, Caddy's program, and their updates. All sites of the machine share them.
# shellcheck shell=bash

CADDY_VERSION=2.11.9 # the tests run this one; machines also take the later ones of its minor version
CADDY_REPOSITORY=https://dl.cloudsmith.io/public/caddy/stable
CADDY_KEY=/etc/apt/keyrings/litefs-caddy.asc
CADDY_PINS=/etc/apt/preferences.d/litefs-caddy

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
        sync_system # dpkg does not sync what the scripts of a package write
    fi
}

# Caddy comes last, because its repository needs curl.
install_site_packages() {
    local package rest=()
    for package; do [ "$package" = caddy ] || rest+=("$package"); done
    install_packages "${rest[@]}"
    ((${#rest[@]} == $#)) || has_good_caddy || exclusively install_caddy
}

# Prints nothing unless the package is completely installed.
installed_caddy() { dpkg-query --show --showformat='${db:Status-Status} ${Version}' caddy 2> /dev/null | sed -n 's/^installed //p' || true; }
offered_caddy() { apt-cache policy caddy | sed -n 's/^  Candidate: \([0-9]\)/\1/p'; }
is_good_caddy() { dpkg --compare-versions "$1" ge "$CADDY_VERSION"; }
has_good_caddy() { is_good_caddy "$(installed_caddy)"; }

# Lets apt take Caddy only in the tested minor version, and nothing else from Caddy's repository. The first matching entry
# counts. Ubuntu Pro gives its own packages the priority 510.
pin_caddy() {
    update_shared - "$CADDY_PINS" <<< "Package: caddy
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

# Installs the version that apt offers, unless the sites' Caddyfiles do not load with it.
update_caddy() {
    local version was_active=''
    version=$(offered_caddy)
    dpkg --compare-versions "$version" gt "$(installed_caddy)" || return 0
    [ -z "$(apt-mark showhold caddy)" ] || return 0
    ! has_visitors || try_caddy "$version"
    ! systemctl --quiet is-active caddy || was_active=yes
    quietly apt-get install --yes --no-install-recommends --option DPkg::Lock::Timeout=600 \
        --option Dpkg::Options::=--force-confold "caddy=$version"
    sync_system
    [ -z "$was_active" ] || quietly systemctl start caddy # the package ignores a restart that fails
}

try_caddy() (
    directory=/srv/litefs-new-caddy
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

# Updates

# The machines' times are spread evenly over the day (DESIGN.md, "Updates"). Prints this one's, among the machines of
# the site with the lowest port.
update_time() {
    local port
    port=$(grep -H . "$CONFIGS"/litefs-*/port | sort -t : -k 2 | sed -n '1s/:.*//p')
    sort -k 2 "${port%/port}/hosts" | awk '$1 == "127.0.0.1" { position = NR - 1 }
        END { minutes = 150 + int(1440 * position / (NR ? NR : 1)); printf "%02d:%02d UTC", minutes / 60 % 24, minutes % 60 }'
}

install_update_timer() {
    local unit=$UNITS/litefs-updates marker=$SHARED/updates_changed timer
    # After any run of apt, needrestart would restart the nodes, without regard to the other machines.
    # shellcheck disable=SC2016 # $nrconf is a variable of Perl
    update_shared - /etc/needrestart/conf.d/litefs-site.conf <<< '$nrconf{override_rc}{qr(^(litefs-|caddy))} = 0;'
    update_shared <(
        echo 'set -euo pipefail'
        declare -p PATH LC_ALL DEBIAN_FRONTEND NEEDRESTART_SUSPEND CADDY_KEY CADDY_REPOSITORY SHARED UNITS
        declare -f as_caddy await_cloud_init fail fetch_caddy_key has_visitors install_packages installed_caddy \
            note_needed_reboot offered_caddy quietly seconds_since_boot sync_system try_caddy update_automatically \
            update_caddy update_package_lists write
        echo update_automatically
    ) "$SHARED/install-updates"
    # A stop must not interrupt dpkg.
    update_shared <(printf '%s\n' '[Unit]' 'Description=Install security updates' '[Service]' Type=oneshot Nice=10 \
        KillMode=process TimeoutStartSec=2h "ExecStart=/bin/bash $SHARED/install-updates") "$unit.service" "$marker"
    timer=$(printf '%s\n' '[Timer]' "OnCalendar=$(update_time)" '[Install]' WantedBy=timers.target)
    update_shared - "$unit.timer" "$marker" <<< "$timer"
    if [ -e "$marker" ]; then
        # apt's own timer has the same hour on all machines.
        printf '%s\n' 'APT::Periodic::Unattended-Upgrade "0";' 'Unattended-Upgrade::Automatic-Reboot "false";' |
            write /etc/apt/apt.conf.d/99litefs-updates
        systemctl stop litefs-updates.timer 2> /dev/null || true # it would make up for an earlier time at once
        systemctl --quiet enable --now litefs-updates.timer # also reloads the units
        rm "$marker"
    fi
}

# The timer's job.
update_automatically() {
    while compgen -G '/run/litefs-deploy*/token' > /dev/null; do
        ((SECONDS < 1200)) || return 0
        sleep 5
    done
    trap '(($? == 0)) || touch "$SHARED/update_failed"; note_needed_reboot' EXIT
    [ ! -e "$CADDY_KEY" ] || fetch_caddy_key || true # it may have a new subkey; the last check reports a failure
    update_package_lists
    install_packages unattended-upgrades
    unattended-upgrade --verbose
    sync_system
    ! has_visitors || update_caddy
    quietly apt-get update --error-on=any # only now, so that one failing source does not hold back the others
    rm -f "$SHARED/update_failed"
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
    ! has_visitors || pin_caddy
    update_package_lists
    quietly apt-get update --error-on=any
    # Not /var/lib/dpkg/status, which each run of dpkg rewrites.
    changed=$(find /var/lib/dpkg/info -name '*.list' -newer /run/systemd/journal/socket -print -quit)
    if [[ $(apt-get --simulate --with-new-pkgs upgrade) = *$'\nInst '* || -n $changed ]] ||
        [[ -e /run/reboot-required || -e $SHARED/update_failed ]]; then
        echo yes
    fi
}

upgrade() {
    ! has_visitors || update_caddy
    quietly apt-get --yes --with-new-pkgs --option DPkg::Lock::Timeout=600 --option Dpkg::Options::=--force-confdef \
        --option Dpkg::Options::=--force-confold upgrade
    sync_system
    rm -f "$SHARED/update_failed"
}

# The nodes stop first: each needs Caddy to hand its role over.
restart_machine() {
    local name
    trap '' HUP PIPE
    for name in $(site_names); do
        (choose_site "$name"; [ ! -e "$UNITS/$UNIT.service" ] || end_node) &
    done
    wait
    systemctl reboot
}
