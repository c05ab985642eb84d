#!/bin/sh
# Restores a backup into the first pod's volume, unless that has data or a cluster runs. The arguments are passed on to
# `flotilla restore`.
set -eu

case $POD_NAME in
*-0) ;;
*) exit 0 ;;
esac
is_needed=$(flotilla chart needs-restore)
[ "$is_needed" = yes ] || exit 0
data=$FLOTILLA_NODE_DATA_DIR
flotilla restore "$@" --data "$data" --name "$FLOTILLA_NODE_NAME" ${FLOTILLA_NODE_ZONE:+--zone "$FLOTILLA_NODE_ZONE"} ||
    # A restore that lacks some blobs is complete otherwise. A restart of this container would hide their list.
    { [ -d "$data/state" ] && [ ! -e "$data/restoring" ]; }
