"""`gimmal auth push`, with a made-up kubectl and the access control of a real node."""

import base64
import json
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from gimmal.cli import main
from gimmal.node.net.authenticator import AccessControl
from gimmal.security.key_files import parse_client_key, parse_cluster_key
from gimmal.security.key_pairs import ClientKey, encode

pytestmark = pytest.mark.slow


class Kubernetes:
    """Secrets, and one pod that gets the files of its Secret after `delay` requests for its status."""

    def __init__(self, mount: Path) -> None:
        self.secrets: dict[str, dict[str, str]] = {}
        self.delay = 0
        self._mount = mount
        self._pods: list[object] = []

    def start_node(self) -> None:
        self._update_mount()
        key_file = self._mount / "cluster.key"
        self.node = AccessControl(parse_cluster_key(key_file.read_text(), ""), self._mount / "access.toml", key_file)
        for name, state in (("gimmal-0", "running"), ("gimmal-1", "waiting")):
            status = {"containerStatuses": [{"name": "node", "state": {state: {}}}]}
            self._pods.append({"metadata": {"name": name}, "status": status})

    def _update_mount(self) -> None:
        for name, content in self.secrets["gimmal-nodes"].items():
            (self._mount / name).write_bytes(base64.b64decode(content))

    def client(self, name: str) -> ClientKey:
        return parse_client_key(base64.b64decode(self.secrets[f"gimmal-client-{name}"]["client.key"]).decode(), "")

    def kubectl(self, command: Sequence[str], **options: str) -> subprocess.CompletedProcess[str]:
        reply: object = None
        match [word for word in command[1:] if not word.startswith("--")]:
            case ["get", "secret", name]:
                reply = {"data": self.secrets[name]} if name in self.secrets else None
            case ["get", "pods"]:
                reply = {"items": self._pods}
            case ["apply"]:
                secret = json.loads(options["input"])
                self.secrets[secret["metadata"]["name"]] = secret["data"]
            case ["exec", "gimmal-0", *_]:
                self.delay -= 1
                if self.delay < 0:
                    self._update_mount()
                    self.node.reload()
                reply = self.node.status()
        return subprocess.CompletedProcess(command, 0, json.dumps(reply) if reply else "", "")


def auth(command: str) -> int:
    return main(["auth", *command.split()])


@pytest.fixture
def kubernetes(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Kubernetes:
    kubernetes = Kubernetes(tmp_path_factory.mktemp("mount"))
    monkeypatch.chdir(tmp_path_factory.mktemp("keys"))
    monkeypatch.setattr(subprocess, "run", kubernetes.kubectl)
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    assert [auth("new cluster"), auth("push")] == [0, 0]
    kubernetes.start_node()
    assert [auth("new web"), auth("push")] == [0, 0]
    return kubernetes


def test_a_repeated_push_keeps_the_passwords(kubernetes: Kubernetes) -> None:
    before = dict(kubernetes.secrets)
    assert before["gimmal-http"]["password"] != before["gimmal-redis"]["password"]
    assert (auth("push"), kubernetes.secrets) == (0, before)


def test_a_client_gets_its_secret_when_the_nodes_accept_it(kubernetes: Kubernetes) -> None:
    kubernetes.delay = 3
    assert [auth("new mail"), auth("push --wait 0")] == [0, 1]
    assert "gimmal-client-mail" not in kubernetes.secrets
    assert auth("push") == 0
    assert kubernetes.node.client_of(encode(kubernetes.client("mail").pair.public)) is not None


def test_clients_trust_the_secrets_of_each_step_of_a_rotation(kubernetes: Kubernetes) -> None:
    for step in ("add", "use", "drop"):
        before = kubernetes.node.key.publics
        assert [auth(f"rotate {step}"), auth("push")] == [0, 0]
        assert kubernetes.client("web").cluster == kubernetes.node.key.publics != before


def test_a_step_waits_for_the_previous_one_after_an_interrupted_push(kubernetes: Kubernetes) -> None:
    kubernetes.delay = 2
    assert [auth("rotate add"), auth("push --wait 0"), auth("rotate use"), auth("push --wait 0")] == [0, 1, 0, 0]
    assert kubernetes.node.key.has_switched


@pytest.mark.parametrize(
    ("deleted", "commands", "complaint"),
    [
        (["cluster.key"], ["new cluster"], "for another cluster"),
        ([], ["rotate add", "rotate use"], "skips a step"),
        (["access.toml"], [], "locks all clients out"),
        (["web.key"], ["new web --access-file other.toml"], "does not accept web.key"),
        ([], ["new My_App"], "a Secret cannot be named"),
    ],
)
def test_wrong_files_change_nothing(
    kubernetes: Kubernetes, capsys: pytest.CaptureFixture[str], deleted: list[str], commands: list[str], complaint: str
) -> None:
    before = dict(kubernetes.secrets)
    for name in deleted:
        Path(name).unlink()
    assert not any(map(auth, commands))
    assert (auth("push --wait 0"), kubernetes.secrets) == (2, before)
    assert complaint in capsys.readouterr().err


def test_another_namespace_gets_only_the_secret_of_its_client(kubernetes: Kubernetes) -> None:
    kubernetes.secrets.clear()
    assert (auth("push --client web --namespace shop"), list(kubernetes.secrets)) == (0, ["gimmal-client-web"])
