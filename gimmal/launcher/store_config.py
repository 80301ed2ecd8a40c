"""Sets up the node of a local store (`gimmal.open`): creates or loads its settings and cluster key, and picks ports.

The caller holds `node.lock`.
"""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from gimmal.client.local.directory import StoreDirectory
from gimmal.errors import ConfigError
from gimmal.node.config import NodeConfig, load_config
from gimmal.security.key_files import cluster_key_text, write_new
from gimmal.security.key_pairs import ClusterKey, KeyPair
from gimmal.system.calls import sync_path
from gimmal.system.ports import NODE_PORT_COUNT, PORTS, can_listen, free_run
from gimmal.system.user_input import decoded
from gimmal.wire.journal_records import JOURNAL

_NEEDED_PORT_COUNT: Final = 3  # the node can do without its read port
_OWN_PORT: Final = re.compile(r'(?<=^listen = "127\.0\.0\.1:)[0-9]{5}(?=")', re.MULTILINE)
_CHOSEN_FOR: Final = re.compile(r"(?<=# chosen for the directory with inode )[0-9]+")
_TEMPLATE: Final = """\
# The settings of the node of this store. `gimmal node --help` lists all. A change applies when the node starts again.
name = "n1"
listen = "127.0.0.1:{port}"  # chosen for the directory with inode {inode}
data_dir = "{data_dir}"
cluster_key_file = "{key_file}"

# max_memory = "512mb"
# fsync = "interval"
"""


def prepare(directory: StoreDirectory) -> NodeConfig:
    """Return the settings of a store. Create them for a new one, and replace ports that another process has taken.

    A copy gets other ports even if they are free. It has the key and the cluster id of its original, whose clients
    would write to the copy while their own node restarts.

    Raises:
        ConfigError: the settings are invalid.
        OSError: they cannot be written.
    """
    file = directory.config_file
    if not file.exists():
        _create(directory)
    config = load_config({}, {}, file)
    if config.data_dir is None:
        raise ConfigError(f"{file} has no setting 'data_dir': correct the file, or delete it to get the defaults")
    text = decoded(file.read_bytes())
    found = _OWN_PORT.search(text)
    if not found or (port := int(found[0])) not in PORTS:
        return config
    own_text = _CHOSEN_FOR.sub(str(directory.path.stat().st_ino), text)
    if own_text == text and all(map(can_listen, range(port, port + _NEEDED_PORT_COUNT))):
        return config
    _replace(file, _OWN_PORT.sub(str(free_run(NODE_PORT_COUNT)), own_text))
    return load_config({}, {}, file)


def _create(directory: StoreDirectory) -> None:
    if (directory.path / JOURNAL).exists() and (directory.path / "reserve").exists():
        raise ConfigError("this is the data directory of a node: use it with gimmal node --data-dir")
    _hide_from_git(directory)
    if not directory.key_file.exists():
        _replace(directory.key_file, cluster_key_text(ClusterKey((KeyPair.create(),))))
    names = {"data_dir": directory.data_dir.name, "key_file": directory.key_file.name}
    text = _TEMPLATE.format(port=free_run(NODE_PORT_COUNT), inode=directory.path.stat().st_ino, **names)
    _replace(directory.config_file, text)
    with suppress(PermissionError):  # a parent that cannot be listed, such as /home with mode 0711
        sync_path(directory.path / "..")


def _hide_from_git(directory: StoreDirectory) -> None:
    """Keep the key and the data out of a repository. Each file is named, because a user may have others here."""
    file = directory.path / ".gitignore"
    if file.exists():
        return
    own = [directory.key_file, directory.config_file, directory.cluster_file, directory.version_file]
    own += [directory.users_lock, directory.node_lock, directory.log_file, directory.log_file.with_suffix(".log.1")]
    if not directory.data_dir.exists():
        own.append(directory.data_dir)
    _replace(file, "".join(f"/{path.name}\n" for path in own))


def _replace(file: Path, text: str) -> None:
    """Write a file completely or not at all."""
    new_file = file.with_name(f"{file.name}.new")
    new_file.unlink(missing_ok=True)
    write_new(new_file, text)
    sync_path(new_file)
    new_file.replace(file)
    sync_path(file.parent)
