"""One member of the benchmark's BitTorrent swarm.

`describe TORRENT FILE` writes the torrent of a file.

`join TORRENT FOLDER ADDRESS` prints `ready`, and reads a line with the addresses of the peers to connect to. A second
line starts the download. The peer prints `complete` once it has all pieces, and serves them until its input ends.
"""

import sys
import time
from pathlib import Path

# Only `cluster-tests/install-tools --bench` installs this package.
import libtorrent as lt  # type: ignore[import-not-found, unused-ignore]

PORT = 6881
PIECE_BYTES = 128 << 10
DEADLINE_SECONDS = 300


def describe(torrent: str, file: str) -> None:
    description = lt.create_torrent(lt.list_files(file), PIECE_BYTES, lt.create_torrent.v1_only)
    lt.set_piece_hashes(description, str(Path(file).parent))
    Path(torrent).write_bytes(lt.bencode(description.generate()))


def open_session(address: str) -> lt.session:
    return lt.session(
        {
            "listen_interfaces": f"{address}:{PORT}",
            "alert_mask": lt.alert_category.status,
            # The benchmark names the peers.
            "enable_dht": False,
            "enable_lsd": False,
            "enable_natpmp": False,
            "enable_upnp": False,
            # The defaults suit long downloads among strangers. Use TCP, serve every peer, and react quickly.
            "enable_incoming_utp": False,
            "enable_outgoing_utp": False,
            "unchoke_slots_limit": -1,
            "close_redundant_connections": False,
            "min_reconnect_time": 1,
            "request_queue_time": 1,
            "tick_interval": 50,
        }
    )


def wait_for(session: lt.session, download: lt.torrent_handle, *states: int) -> None:
    """Sleeps until the download is in one of `states`. Polling would add to the measured CPU time."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while download.status().state not in states:
        seconds_left = deadline - time.monotonic()
        if seconds_left <= 0:
            sys.exit(f"the download is still in the state {download.status().state}")
        session.wait_for_alert(int(seconds_left * 1000))
        session.pop_alerts()


def join(torrent: str, folder: str, address: str) -> None:
    session = open_session(address)
    parameters = lt.load_torrent_file(torrent)
    parameters.save_path = folder
    # In this mode the peer connects to others, but requests nothing.
    parameters.flags = lt.torrent_flags.upload_mode
    download = session.add_torrent(parameters)
    wait_for(session, download, lt.torrent_status.downloading, lt.torrent_status.seeding)
    print("ready", flush=True)
    for neighbour in input().split():
        download.connect_peer((neighbour, PORT))
    input()
    download.unset_flags(lt.torrent_flags.upload_mode)
    wait_for(session, download, lt.torrent_status.seeding)
    print("complete", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    if sys.argv[1] == "describe":
        describe(*sys.argv[2:])
    else:
        join(*sys.argv[2:])
