"""The commands of `docs/how-to/deployment.md`, with their own addresses: each machine is a network namespace.

The first two machines run the two commands of the page, and the third one the command of the systemd unit.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import doc_pages
from tests.doc_reader import Reader

PAGE = (doc_pages.ROOT / "docs" / "how-to" / "deployment.md").read_text(encoding="utf-8")
UNIT = doc_pages.ROOT / "compose" / "systemd" / "gimmal.service"
TEMPLATE = UNIT.with_name("gimmal@.service")
NAMESPACES = ("unshare", "--user", "--map-root-user", "--net", "--mount")

NETWORK = """
mount -t tmpfs tmpfs /run &&
ip link add lan type bridge && ip address add 10.0.0.1/24 dev lan && ip link set lan up && ip link set lo up &&
for n in 5 6 7; do
    ip netns add m$n && ip link add m$n type veth peer name eth0 netns m$n && ip link set m$n master lan up &&
    ip -n m$n address add 10.0.0.$n/24 dev eth0 && ip -n m$n link set eth0 up && ip -n m$n link set lo up
done
"""


def blocks(tag: str, page: str = PAGE) -> list[str]:
    return [block.text for block in doc_pages.blocks_of(page) if block.tag == tag]


def test_a_node_needs_seven_flags_or_eight_on_all_interfaces() -> None:
    assert [text.count(" --") for text in blocks("bash") if text.startswith("gimmal node")] == [7, 8]


@pytest.mark.slow
def test_the_commands_of_the_page_form_a_cluster(tmp_path: Path) -> None:
    if not (shutil.which("ip") and shutil.which("unshare")):
        pytest.skip("needs ip and unshare: apt-get install iproute2 util-linux")
    if subprocess.run(["sh", "-c", '"$@"', "sh", *NAMESPACES, "sh", "-c", NETWORK], check=False).returncode:
        pytest.skip("this machine does not permit a network in a user namespace")
    keys, first, second, _, *uses, _ = blocks("bash")
    (service,) = re.findall(r"^ExecStart=/opt/gimmal/bin/(.*)", UNIT.read_text(encoding="utf-8"), re.MULTILINE)
    third, settings = (re.sub(r"/(etc|var/lib)/gimmal", str(tmp_path / "7"), one) for one in (service, *blocks("toml")))
    with Reader("", tmp_path, prefix=NAMESPACES) as reader:
        for text in ("unset GIMMAL_LISTEN", NETWORK, keys):
            status, output = reader.run(text)
            assert status == 0, output
        for number, command in zip("567", (first, second, third), strict=True):
            (tmp_path / number).mkdir()
            for name in ("cluster.key", "access.toml"):
                shutil.copy(tmp_path / name, tmp_path / number)
            (tmp_path / number / "gimmal.toml").write_text(settings, encoding="utf-8")
            reader.run(f"(cd {number} && HOME=$PWD && exec ip netns exec m{number} {command.strip()}) &")
        for command in (doc_pages.Command(0, *pair) for pair in zip(uses, blocks("text"), strict=True)):
            assert doc_pages.complaint_about_output(command, *reader.run(command.text)) is None


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs: apt-get install systemd")
@pytest.mark.parametrize("source", [UNIT, TEMPLATE], ids=["unit", "template"])
def test_systemd_accepts_the_unit(source: Path, tmp_path: Path) -> None:
    unit = tmp_path / source.name.replace("@", "@7710")  # the program has to exist
    unit.write_text(source.read_text(encoding="utf-8").replace("/opt/gimmal/bin", str(Path(sys.executable).parent)))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert unit.name not in done.stderr, "an unknown or invalid setting is only a warning"


def test_the_template_has_all_protections_and_limits_of_the_unit() -> None:
    unit, template = (set(re.findall(r"^\w+=.*", one.read_text("utf-8"), re.MULTILINE)) for one in (UNIT, TEMPLATE))
    assert {line.partition("=")[0] for line in unit - template} == {"Description", "ExecStart", "StateDirectory"}
