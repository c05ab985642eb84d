#!/bin/sh
# The steps of the chart's Jobs and of its test. The pod's deadline bounds every wait.
# The image has a POSIX shell and coreutils, but not necessarily grep, sed or jq.
set -euf

# The volume is empty for a public CA, and until cert-manager has issued the certificate.
trust_ca() {
    if [ -s /etc/flotilla/ca/ca.crt ]; then export AWS_CA_BUNDLE=/etc/flotilla/ca/ca.crt; fi
}

await_cluster() {
    reported=
    until trust_ca && reason=$(flotilla ready 2>&1); do
        [ "$reason" = "$reported" ] || echo "waiting for the cluster: $reason"
        reported=$reason
        sleep 1
    done
}

prepare() {
    flotilla chart supersede "$JOB"
    if [ -n "${TLS_SECRET-}" ]; then
        flotilla chart certificate "$TLS_SECRET" --authorities "$AUTHORITIES" --names "$NAMES" --labels "$LABELS"
    fi
    if [ -n "${KEYS_SECRET-}" ]; then flotilla chart keys "$KEYS_SECRET" --labels "$LABELS"; fi
}

# LOGINS has the line "NAME SECRET PARAMETER" for each rule with a login. NAME is its secret in the cluster.
# RULE_OPTIONS has the line "PREFIX OPTION..." for each rule.
apply() {
    await_cluster
    rules=$(flotilla rule list)
    earlier=$(echo "$rules" | while read -r prefix _; do printf ' %s ' "$prefix"; done)
    # A rule closes before it gets its login, which may read private images.
    while read -r prefix options; do
        case $earlier in *" $prefix "*) ;; *) continue ;; esac
        case $LOGINS in *"helm/$prefix/"*) ;; *) continue ;; esac
        case $options in *--anonymous=false*) flotilla rule set "$prefix" --anonymous=false >/dev/null ;; esac
    done <<EOF
$RULE_OPTIONS
EOF
    set --
    while read -r name secret parameter; do
        [ -n "$name" ] || continue
        login=/etc/flotilla/logins/$secret
        username=$(cat "$login/username")
        stored=$(flotilla secret put "$name" --username="$username" --password-file "$login/password" --json)
        arn=arn:${stored#*\"arn:}
        set -- "$@" --parameter "$parameter=${arn%%\"*}"
    done <<EOF
$LOGINS
EOF
    status=0
    printf '%s' "$TEMPLATE" | flotilla apply --file - --stack helm --prune "$@" || status=$?
    # CloudFormation has no properties for these options. After a failure, a new rule still needs its filters. An
    # earlier one may have kept an upstream or a login that the options are not meant for.
    [ "$status" -ne 0 ] || earlier=
    while read -r prefix options; do
        case $earlier in *" $prefix "*) continue ;; esac
        # shellcheck disable=SC2086 # The schema allows no white space within an option.
        [ -z "$prefix" ] || flotilla rule set "$prefix" $options >/dev/null || status=$?
    done <<EOF
$RULE_OPTIONS
EOF
    return "$status"
}

# Prints the lines of `flotilla node list` for this release's nodes whose pods are beyond REPLICAS.
surplus_nodes() {
    nodes=$(flotilla node list) || return
    echo "$nodes" | while read -r name rest; do
        ordinal=${name#"$NODE_PREFIX"}
        case $ordinal in "$name" | '' | *[!0-9]*) continue ;; esac
        if [ "$ordinal" -ge "$REPLICAS" ]; then echo "$name $rest"; fi
    done
}

# Sets `surplus`. A cluster that does not answer must not block the upgrade that repairs it, unless pods would go.
find_surplus() {
    trust_ca
    surplus=$(surplus_nodes) && return
    if [ "$IS_SHRINKING" = true ]; then
        echo "the cluster must answer before it can shrink" >&2
        exit 1
    fi
    echo "the cluster does not answer, so no node leaves it"
    exit 0
}

drain_surplus() {
    echo "$surplus" | while read -r name _; do
        [ -z "$name" ] || flotilla node drain "$name" --wait "$@" || exit
    done
}

# No pod restarts for these keys, so a mistake in them would pass the upgrade, and stop the next pod that starts.
check_live_config() {
    [ -z "${LIVE_CONFIG-}" ] && return
    printf '%s\nnode.data_dir = "/"\n' "$LIVE_CONFIG" | flotilla chart check-config || exit 2
}

drain() {
    check_live_config
    find_surplus
    drain_surplus
}

# kubectl stops the surplus pods without waiting for the drain. They alone may have some blobs, so they start again.
drain_late() {
    await_cluster
    surplus=$(surplus_nodes)
    [ -n "$surplus" ] || return 0
    needed=$REPLICAS
    while read -r name state; do
        ordinal=${name#"$NODE_PREFIX"}
        case $state in *" drained"*) continue ;; esac
        if [ "$ordinal" -ge "$needed" ]; then needed=$((ordinal + 1)); fi
    done <<EOF
$surplus
EOF
    # A drain fails while the cluster lacks a majority, and another `kubectl apply` may stop the pods again.
    until flotilla chart scale "$STATEFUL_SET" "$needed" && drain_surplus --timeout 30s; do
        sleep 2
        surplus=$(surplus_nodes)
    done
    flotilla chart scale "$STATEFUL_SET" "$REPLICAS"
    surplus=$(surplus_nodes)
}

remove() {
    if [ -n "${STATEFUL_SET-}" ]; then drain_late; else find_surplus; fi
    while [ -n "$surplus" ]; do
        echo "$surplus" | while read -r name state; do
            case $state in
            # Wait until the pod stops. A running node that is removed would restart and join again.
            *" drained"*"not heard"* | *" drained"*stopping*) flotilla node remove "$name" ;;
            *" drained"*) sleep 1 ;;
            *)
                echo "$name was not drained, so it stays a member. Restore the number of replicas, then lower it." >&2
                exit 1
                ;;
            esac
        done
        surplus=$(surplus_nodes)
    done
}

# Prints the pods' nodes that are not active members, or that the others do not hear.
unhealthy_nodes() {
    nodes=$(flotilla node list) || return
    healthy=$(echo "$nodes" | while read -r name state; do
        case $state in *" active "*) printf ' %s ' "$name" ;; esac
    done)
    ordinal=0
    while [ "$ordinal" -lt "$REPLICAS" ]; do
        case $healthy in *" $NODE_PREFIX$ordinal "*) ;; *) echo "$NODE_PREFIX$ordinal is not a healthy member" ;; esac
        ordinal=$((ordinal + 1))
    done
}

# The others may need half a minute to find a pod that has just been replaced.
check() {
    await_cluster
    deadline=$(($(date +%s) + 45))
    while unhealthy=$(unhealthy_nodes) && [ -n "$unhealthy" ] && [ "$(date +%s)" -lt "$deadline" ]; do sleep 1; done
    flotilla status
    unhealthy=$(unhealthy_nodes)
    [ -z "$unhealthy" ] || { echo "$unhealthy" >&2 && exit 1; }
}

case $1 in
prepare) prepare ;;
test) check ;;
apply) apply ;;
drain) drain ;;
remove) remove ;;
esac
