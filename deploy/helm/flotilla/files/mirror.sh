#!/bin/sh
# Points this machine's containerd at ENDPOINT for REGISTRIES, or for all registries, and undoes that when the pod
# stops. The arguments are passed on to `flotilla mirror containerd`.
set -eu

ca=/etc/flotilla/ca/ca.crt
# containerd trusts the certificates in a registry's folder, so images that name the endpoint can be pulled too.
ca_folder=$HOSTS_DIR/${ENDPOINT#https://}
ca_copy=$ca_folder/flotilla-chart.crt
hosts=/machine/hosts
mark="# added by the Flotilla chart for ${SERVICE_NAME-}"

# Removes this release's line from the machine's /etc/hosts. The file is a mount, so it must be changed in place.
remove_name() {
    [ -n "${SERVICE_NAME-}" ] || return 0
    kept='' is_found=false
    while IFS= read -r line || [ -n "$line" ]; do
        case $line in
        *"$mark") is_found=true ;;
        *) kept="$kept$line
" ;;
        esac
    done <"$hosts"
    if $is_found; then printf '%s' "$kept" >"$hosts"; fi
}

# The machine can reach a Service's address, but does not use the cluster's DNS, and the certificate needs the name.
add_name() {
    [ -n "${SERVICE_NAME-}" ] || return 0
    case $SERVICE_ADDRESS in *[!0-9a-f.:]*)
        echo "the Service $SERVICE_NAME has no address yet" >&2
        exit 1
        ;;
    esac
    if [ -n "$(tail -c 1 "$hosts")" ]; then echo >>"$hosts"; fi
    echo "$SERVICE_ADDRESS $SERVICE_NAME $mark" >>"$hosts"
}

# `flotilla mirror --remove` would also remove what an operator has set up with that command. So this script moves the
# files aside itself, and marks the folder. The marker comes last, so that `undo` never deletes an operator's file.
claim_folder() {
    mkdir -p "$1"
    for file in "$1/hosts.toml" "$1/hosts.toml.before-flotilla"; do
        if [ -e "$file" ] || [ -L "$file" ]; then mv "$file" "$file.before-chart"; fi
    done
    : >"$1/flotilla-chart"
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

undo() {
    rm -f /run/flotilla/ready
    for folder in "$HOSTS_DIR"/*; do
        if [ -e "$folder/flotilla-chart" ]; then
            rm -f "$folder/hosts.toml" "$folder/hosts.toml.before-flotilla" "$folder/flotilla-chart"
            rmdir "$folder" 2>/dev/null || true
        fi
        for file in "$folder"/*.before-chart; do
            if [ -e "$file" ] || [ -L "$file" ]; then mv "$file" "${file%.before-chart}"; fi
        done
    done
    rm -f "$ca_copy"
    rmdir "$ca_folder" 2>/dev/null || true
    remove_name
}

# A pod that was killed has left its changes behind, perhaps for other registries or another address.
undo
trap undo EXIT
trap 'exit 0' TERM INT
add_name
for registry in ${REGISTRIES:-_default}; do
    claim_folder "$HOSTS_DIR/$registry"
    if [ "$registry" != _default ]; then set -- "$@" --registry "$registry"; fi
done
configure "$@"
: >/run/flotilla/ready
# Follow changes of the CA and the login. The shell handles a signal at once only while it is in `wait`.
while true; do
    sleep 60 &
    wait $!
    output=$(configure "$@" 2>&1) || echo "$output" >&2
done
