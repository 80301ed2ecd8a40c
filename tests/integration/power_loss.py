"""Power losses of all machines of a `LocalCluster`, with real files: see `tests/integration/power/sitecustomize.py`.

Start the cluster while `recording` has prepared its environment. Kill all nodes before `lose_power`.
"""

import secrets
from collections.abc import Iterable
from pathlib import Path
from random import Random

import pytest

from tests.sim.cluster.disk import after_power_loss

_SITE = Path(__file__).with_name("power")


class PowerLosses:
    """Takes back what the nodes whose data is below `directory` have not synced."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self._directory = directory / "power"
        self._directory.mkdir()
        self._new_boot_id()
        patch.setenv("PYTHONPATH", str(_SITE))
        patch.setenv("POWER_LEDGER", str(self._directory))

    def lose_power(self, data_dirs: Iterable[Path], rng: Random) -> None:
        """Change the files of nodes that have ended to what a power loss may leave of them."""
        synced_bytes, names, replaced = self._read_ledger()
        directories = [found for data_dir in data_dirs for found in (data_dir, data_dir / "log") if found.exists()]
        for directory in directories:
            for path in sorted(found for found in directory.iterdir() if found.is_file()):
                content, synced = path.read_bytes(), synced_bytes.get(path.stat().st_ino, 0)
                if path in replaced and rng.random() < 0.5:  # the directory was not synced since
                    earlier, synced = rng.choice(replaced[path])
                    content = earlier.read_bytes()
                if path.name not in names.get(directory, ()) and path not in replaced and rng.random() < 0.5:
                    path.unlink()
                elif content:
                    path.write_bytes(after_power_loss(content, synced, rng))
        self._new_boot_id()
        self._record_as_synced(directories)

    def limit(self, name: str, number: float, nodes: str = "*") -> None:
        """Limit the disks of nodes until the next call: `slow` in seconds for each sync, or `free` in bytes."""
        new = self._directory / "new"
        files = "*" if name == "slow" else "/log/*"  # the journal has space in reserve
        new.write_text(f"{number}\t*/{nodes}.data{files}")
        new.rename(self._directory / name)

    def lift(self, name: str) -> None:
        """End a limit."""
        (self._directory / name).unlink()

    def _read_ledger(self) -> tuple[dict[int, int], dict[Path, list[str]], dict[Path, list[tuple[Path, int]]]]:
        synced_bytes, names, replaced = dict[int, int](), dict[Path, list[str]](), dict[Path, list[tuple[Path, int]]]()
        for line in (self._directory / "ledger").read_text().splitlines():
            kind, *fields = line.split("\t")
            if kind == "file":
                synced_bytes[int(fields[0])] = int(fields[1])
            elif kind == "directory":
                names[Path(fields[0])] = fields[1:]
                replaced = {path: earlier for path, earlier in replaced.items() if path.parent != Path(fields[0])}
            else:
                replaced.setdefault(Path(fields[0]), []).append((Path(fields[1]), synced_bytes.get(int(fields[2]), 0)))
        return synced_bytes, names, replaced

    def _record_as_synced(self, directories: list[Path]) -> None:
        """Record that everything which is there now is on the disk."""
        lines = []
        for directory in directories:
            lines.append("\t".join(["directory", str(directory), *(path.name for path in directory.iterdir())]))
            for path in directory.iterdir():
                lines.append(f"file\t{path.stat().st_ino}\t{path.stat().st_size}")
        with (self._directory / "ledger").open("a") as ledger:  # nodes that are running append to it too
            ledger.write("\n".join([*lines, ""]))

    def _new_boot_id(self) -> None:
        (self._directory / "boot_id").write_text(secrets.token_hex(16))
