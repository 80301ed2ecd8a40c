"""Stores credentials in the Secrets that the Helm chart mounts, for `gimmal auth push`.

It runs kubectl, which knows how to reach and log in to a cluster. Secrets travel only through its input and output.
Reasons: `docs/internals/decisions-cluster.md#the-helm-chart`.
"""

import base64
import json
import re
import secrets
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from gimmal.errors import ConfigError, GimmalError, InvalidArgument
from gimmal.security.access import Access
from gimmal.security.key_files import client_key_text, cluster_key_text, parse_cluster_key
from gimmal.security.key_pairs import ClientKey, ClusterKey
from gimmal.timing.backoff import SLOW_RETRY_S

_KUBECTL_TIMEOUT_S: Final = 60.0
_SECRET_NAME: Final = re.compile(r"[a-z0-9]+((-+|\.)[a-z0-9]+)*")


class KubernetesError(GimmalError):
    """kubectl has failed, or a node has not loaded its credentials in time."""


@dataclass(frozen=True, slots=True)
class Release:
    """An installation of the chart, which need not exist yet. An empty `namespace` or `context` is that of kubectl.

    `report` gets a line for each completed step. Each node has `wait_s` to load new files.
    """

    name: str
    namespace: str
    context: str
    wait_s: float
    report: Callable[[str], None]

    def push_to_nodes(self, key: ClusterKey, access_text: str) -> None:
        """Store the files of the nodes, and return when all running nodes use them. Create the missing passwords.

        Raises:
            InvalidArgument: the files cannot follow those that are stored. Nothing was changed.
        """
        secret = f"{self.name}-nodes"
        status = {"cluster_keys": key.fingerprints, "access_digest": Access.parse(access_text).digest}
        files = self._read(secret)
        if files.get("access.toml") and not access_text:
            raise InvalidArgument(
                f"cannot replace the Secret {secret}: the access file is missing or empty, which locks all clients out"
            )
        if stored_text := files.get("cluster.key"):
            stored = parse_cluster_key(stored_text, f"the Secret {secret}")
            if not key.may_follow(stored):
                raise InvalidArgument(
                    f"cannot replace the Secret {secret}: the key file is for another cluster, or skips a step of "
                    "`gimmal auth rotate`. Check the directory, the context and the namespace. To replace it anyway, "
                    "delete the Secret, push again, and delete the pods of all nodes and clients"
                )
            if key != stored:  # the push of the previous step may have been interrupted
                self._wait_for_nodes({"cluster_keys": stored.fingerprints})
        self._write(secret, {"cluster.key": cluster_key_text(key), "access.toml": access_text})
        for name in (f"{self.name}-http", f"{self.name}-redis"):
            login = self._read(name)
            if not {"username", "password"} <= login.keys():
                self._write(name, {"username": "default", "password": secrets.token_hex()} | login)
        pods = self._wait_for_nodes(status)
        self.report(f"in use by {', '.join(pods)}" if pods else f"the release {self.name} has no running nodes")

    def push_to_client(self, secret: str, key: ClientKey) -> None:
        """Store the key file of a client, for the pods that start from now on."""
        self._write(secret, {"client.key": client_key_text(key)})

    def secret_of(self, client: str) -> str:
        """Return the name of a client's Secret; raise InvalidArgument if Kubernetes does not allow it."""
        name = f"{self.name}-client-{client}"
        if not _SECRET_NAME.fullmatch(name):
            raise InvalidArgument(f"a Secret cannot be named {name!r}: use lower-case letters, digits and dashes")
        return name

    def _read(self, secret: str) -> dict[str, str]:
        found = json.loads(self._kubectl("get", "secret", secret, "--ignore-not-found", "--output=json") or "{}")
        return {name: base64.b64decode(value).decode() for name, value in found.get("data", {}).items()}

    def _write(self, secret: str, files: Mapping[str, str]) -> None:
        data = {name: base64.b64encode(text.encode()).decode() for name, text in files.items()}
        metadata = {"name": secret, "labels": self._labels("credentials")}
        manifest = json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data})
        # Without --server-side, kubectl would copy the secrets into an annotation.
        self._kubectl("apply", "--server-side", "--force-conflicts", "--filename=-", stdin=manifest)
        self.report(f"stored the Secret {secret}")

    def _wait_for_nodes(self, status: Mapping[str, str]) -> list[str]:
        """Wait until each running node has these fields in its status, and return their pods."""
        pods = self._running_pods()
        for pod in pods:
            give_up_at = time.monotonic() + self.wait_s
            while problem := self._refresh(pod, status):
                if time.monotonic() >= give_up_at:
                    raise KubernetesError(
                        f"{pod} has not loaded its Secret within {self.wait_s:g} s: {problem}. "
                        "Repair or delete the pod, and push again"
                    )
                time.sleep(SLOW_RETRY_S)
        return pods

    def _refresh(self, pod: str, status: Mapping[str, str]) -> str:
        """Let a pod get the present Secret; return why its node does not have this status yet, or an empty text."""
        try:
            # The kubelet updates mounted files when their pod changes, and otherwise only after a minute or two.
            self._kubectl("annotate", "pod", pod, "--overwrite", f"gimmal-pushed={time.time()}")
            health = "gimmal", "health", "--live", "--json"
            found = json.loads(self._kubectl("exec", pod, "--container=node", "--", *health))
        except KubernetesError as error:
            return str(error)
        return "" if status.items() <= found.items() else found["access_problem"] or "it has the earlier files"

    def _running_pods(self) -> list[str]:
        """Return the pods with a running node. The others read the Secret when they start."""
        selector = ",".join(f"{label}={value}" for label, value in self._labels("node").items())
        pods = json.loads(self._kubectl("get", "pods", f"--selector={selector}", "--output=json"))["items"]
        return [pod["metadata"]["name"] for pod in pods if _is_running(pod)]

    def _labels(self, component: str) -> dict[str, str]:
        labels = {"name": "gimmal", "instance": self.name, "component": component}
        return {f"app.kubernetes.io/{label}": value for label, value in labels.items()}

    def _kubectl(self, verb: str, *arguments: str, stdin: str = "") -> str:
        command = "kubectl", f"--context={self.context}", f"--namespace={self.namespace}", verb, *arguments
        try:
            done = subprocess.run(  # noqa: S603 - no shell reads the arguments
                command, input=stdin, capture_output=True, text=True, timeout=_KUBECTL_TIMEOUT_S, check=False
            )
        except FileNotFoundError:
            raise ConfigError("cannot reach Kubernetes: install kubectl") from None
        except subprocess.TimeoutExpired:
            raise KubernetesError(f"kubectl {verb} did not finish within {_KUBECTL_TIMEOUT_S:g} s") from None
        if done.returncode:
            raise KubernetesError(f"kubectl {verb} failed: {done.stderr.strip()}")
        return done.stdout


def _is_running(pod: Mapping[str, Any]) -> bool:
    containers = pod["status"].get("containerStatuses", ())
    has_node = any(container["name"] == "node" and "running" in container["state"] for container in containers)
    return has_node and "deletionTimestamp" not in pod["metadata"]
