"""Speeds up `gimmal.open`: its node creates a cluster at once, if no existing cluster can invite it to join.

A lone node waits because it may have lost its data, and may be a member of a cluster that still runs. Only a cluster
with the key of the store can reach it. So the store notes the cluster that was created together with that key, outside
of the data directory. With any other cluster, or if the note is missing or damaged, the node waits.
"""

from contextlib import suppress

from gimmal.client.local.directory import StoreDirectory


class FirstCluster:
    """The note of one store. Create this object while holding `node.lock`, before a new store gets its files."""

    def __init__(self, directory: StoreDirectory) -> None:
        self._file = directory.cluster_file
        files = directory.config_file, directory.key_file, directory.data_dir
        self._is_new_store = not any(file.exists() for file in files)

    def matches(self, cluster: bytes) -> bool:
        """Return whether a node has the first cluster, or is about to create it. `cluster` is empty if it has none."""
        if not cluster:
            return self._is_new_store
        with suppress(OSError):
            return self._file.read_bytes() == cluster.hex().encode()
        return False

    def on_serving(self, cluster: bytes) -> None:
        """Note the cluster of a new store. The file is not synced, because its loss only costs time."""
        if self._is_new_store:
            with suppress(OSError):
                self._file.write_bytes(cluster.hex().encode())

    def forget(self) -> None:
        """Let all later nodes wait: another cluster has sent an invitation, so somebody has given it the key."""
        with suppress(OSError):
            self._file.unlink()
