#!/bin/sh
# Points this machine's containerd at AGENT, if set, and at ENDPOINT, for REGISTRIES or for all registries. The
# arguments are passed on to `flotilla mirror containerd`.
#
# An update starts the new pod before it stops the old one. The pod that started last owns the changes, and undoes them
# when it stops. So they stay in place during an update, and go with the release.
set -eu

ca=/etc/flotilla/ca/ca.crt
# containerd trusts the certificates in a registry's folder, so images that name the endpoint can be pulled too.
ca_folder=$HOSTS_DIR/${ENDPOINT#https://}
ca_copy=$ca_folder/flotilla-chart-ca.crt
hosts=/machine/hosts
mark="# added by the Flotilla chart for ${SERVICE_NAME-}"
name_line="${SERVICE_ADDRESS-} ${SERVICE_NAME-} $mark."
owner_file=$HOSTS_DIR/flotilla-chart.owner
identity=$POD_UID:${SERVICE_NAME-}
folders=${REGISTRIES:-_default}
# `flotilla mirror` adds docker.io to its other names.
case " $folders " in
*" docker.io "*) ;;
*" registry-1.docker.io "* | *" index.docker.io "*) folders="$folders docker.io" ;;
esac

has_name() {
    [ -n "${SERVICE_NAME-}" ] || return 0
    while IFS= read -r line; do
        [ "$line" != "$name_line" ] || return 0
    done <"$hosts"
    return 1
}

# Removes this release's other lines from the machine's /etc/hosts. The file is a mount, so it must be changed in place.
remove_names_except() {
    [ -n "${SERVICE_NAME-}" ] || return 0
    kept='' is_found=false
    while IFS= read -r line || [ -n "$line" ]; do
        case $line in
        "$1") ;;
        *"$mark" | *"$mark.") is_found=true && continue ;;
        esac
        kept="$kept$line
"
    done <"$hosts"
    if $is_found; then printf '%s' "$kept" >"$hosts"; fi
}

# The machine can reach a Service's address, but does not use the cluster's DNS, and the certificate needs the name.
add_name() {
    ! has_name || return 0
    if [ -n "$(tail -c 1 "$hosts")" ]; then echo >>"$hosts"; fi
    echo "$name_line" >>"$hosts"
    remove_names_except "$name_line"
}

# A pod of chart 0.2.0 undoes whatever has its names, even if it has a successor. So the markers, the backups, the CA's
# copy and the end of the line in /etc/hosts all differ from that chart's.
rename_files_of_0_2_0() {
    for file in "$HOSTS_DIR"/*/*.before-chart; do
        if [ -e "$file" ] || [ -L "$file" ]; then mv "$file" "${file%-chart}-claim"; fi
    done
    for file in "$HOSTS_DIR"/*/flotilla-chart; do
        if [ -e "$file" ]; then mv "$file" "$file.claim"; fi
    done
}

# `flotilla mirror --remove` would also remove what an operator has set up with that command. So this script moves the
# files aside itself, and marks the folder. The marker comes last, so that `undo` never deletes an operator's file.
claim_folder() {
    [ ! -e "$1/flotilla-chart.claim" ] || return 0
    mkdir -p "$1"
    for file in "$1/hosts.toml" "$1/hosts.toml.before-flotilla"; do
        if [ -e "$file" ] || [ -L "$file" ]; then mv "$file" "$file.before-claim"; fi
    done
    : >"$1/flotilla-chart.claim"
}

configure() {
    if [ -s "$ca" ]; then
        if [ "$(cat "$ca")" != "$(cat "$ca_copy" 2>/dev/null)" ]; then
            mkdir -p "$ca_folder"
            cat "$ca" >"$ca_copy.new"
            mv "$ca_copy.new" "$ca_copy"
        fi
        set -- --ca "$ca_copy" "$@"
    fi
    flotilla mirror containerd --endpoint "$ENDPOINT" --write "$HOSTS_DIR" "$@"
}

# Restores the operator's files in every folder but those that the arguments name.
release_folders_except() {
    # One registry's folder may be a link to another's.
    claimed=$(for folder; do printf ' %s ' "$(readlink -f "$HOSTS_DIR/$folder")"; done)
    for folder in "$HOSTS_DIR"/*; do
        case $claimed in *" $(readlink -f "$folder") "*) continue ;; esac
        if [ -e "$folder/flotilla-chart.claim" ]; then
            # An operator may have written a newer file since the claim.
            for file in "$folder/hosts.toml.before-flotilla" "$folder/hosts.toml"; do
                [ -s "$file" ] || continue
                case $(head -n 1 "$file") in "# Written by \`flotilla mirror\`"*) continue ;; esac
                mv "$file" "$folder/hosts.toml.before-claim"
            done
            rm -f "$folder/hosts.toml" "$folder/hosts.toml.before-flotilla" "$folder/flotilla-chart.claim"
            rmdir "$folder" 2>/dev/null || true
        fi
        for file in "$folder"/*.before-claim; do
            if [ -e "$file" ] || [ -L "$file" ]; then mv "$file" "${file%.before-claim}"; fi
        done
    done
}

remove_ca_copies_except() {
    for file in "$HOSTS_DIR"/*/flotilla-chart*.crt; do
        [ "$file" != "$1" ] || continue
        rm -f "$file"
        rmdir "${file%/*}" 2>/dev/null || true
    done
}

# Replaces what an earlier pod has written, perhaps for other registries or another address, without a gap.
# shellcheck disable=SC2086 # $folders is a list.
take_over() {
    echo "$identity" >"$owner_file.new"
    mv "$owner_file.new" "$owner_file"
    rename_files_of_0_2_0
    add_name
    for folder in $folders; do claim_folder "$HOSTS_DIR/$folder"; done
    configure "$@"
    release_folders_except $folders
    remove_ca_copies_except "$ca_copy"
}

has_successor() {
    { read -r owner <"$owner_file"; } 2>/dev/null && [ "$owner" != "$identity" ]
}

is_intact() {
    [ -e "$owner_file" ] && has_name || return 1
    for folder in $folders; do
        [ -e "$HOSTS_DIR/$folder/flotilla-chart.claim" ] || return 1
    done
}

undo() {
    rm -f /run/flotilla/ready
    if has_successor; then
        # A successor with an endpoint of the user's choice cannot reach /etc/hosts.
        [ "${owner#*:}" = "${SERVICE_NAME-}" ] || remove_names_except ''
        return
    fi
    release_folders_except
    remove_ca_copies_except ''
    remove_names_except ''
    rm -f "$owner_file"
}

# The shell handles a signal at once only while it is in `wait`.
pause() {
    sleep "$1" &
    wait $!
}

for registry in ${REGISTRIES-}; do set -- "$@" --registry "$registry"; done
if [ -n "${AGENT-}" ]; then
    set -- "$@" --agent "$AGENT"
    folders="$folders ${ca_folder##*/}"
fi
# A pod with wrong settings must fail before it takes the files from its predecessor.
case ${SERVICE_ADDRESS-} in *[!0-9a-f.:]*)
    echo "the Service $SERVICE_NAME has no address yet" >&2
    exit 1
    ;;
esac
output=$(flotilla mirror containerd --endpoint "$ENDPOINT" "$@" 2>&1) || { echo "$output" >&2; exit 1; }

trap undo EXIT
trap 'exit 0' TERM INT
take_over "$@"
: >/run/flotilla/ready
round=0
while true; do
    pause 1
    round=$((round + 1))
    if has_successor; then
        continue
    elif ! is_intact; then
        # A successor has stopped first, or a predecessor with another HOSTS_DIR has removed the name.
        take_over "$@"
    elif [ $round -le 15 ] || [ $((round % 60)) = 0 ]; then
        # Overwrite what a predecessor wrote last, and later follow changes of the CA and the login.
        output=$(configure "$@" 2>&1) || echo "$output" >&2
    fi
done
