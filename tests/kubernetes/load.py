"""Runs `application.py` in a pod, and checks that the cluster has all that it has acknowledged."""

import json
import secrets
import shlex
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import yaml

from tests.kubernetes.namespace import CHART, Namespace, wait_until


class ApplicationPod:
    """A pod with the variables of the example's worker. It runs until `stack` closes."""

    def __init__(self, namespace: Namespace) -> None:
        name = f"load-{secrets.token_hex(3)}"
        example = yaml.safe_load((CHART / "example" / "worker.yaml").read_text(encoding="utf-8"))
        spec = example["spec"]["template"]["spec"] | {"terminationGracePeriodSeconds": 1}
        spec["containers"][0] |= {"image": namespace.image, "command": ["sleep", "infinity"]}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
        namespace.run("kubectl create --filename -", stdin=json.dumps(pod))
        namespace.run(f"kubectl wait pod {name} --for condition=Ready --timeout 5m")
        source = Path(__file__).with_name("application.py").read_text(encoding="utf-8")
        command = f"kubectl exec --stdin {name} -- python -c {shlex.quote(source)}"
        self.stack = ExitStack()
        self.stack.callback(namespace.run, f"kubectl delete pod {name} --wait=false")
        self._process = self.stack.enter_context(namespace.started(command))

    def call(self, method: str, *arguments: object) -> Any:
        assert self._process.stdout is not None
        print(json.dumps([method, *arguments]), file=self._process.stdin, flush=True)
        reply = self._process.stdout.readline()
        assert reply, f"the application has exited during {method}"
        return json.loads(reply)


class Load:
    """The application through all its restarts.

    `keys` and `jobs` have the value that each acknowledged write must lead to. `events` are those of the present step.
    """

    def __init__(self, namespace: Namespace) -> None:
        self.keys: dict[str, str] = {}
        self.jobs: dict[str, int] = {}
        self.events: defaultdict[str, list[Any]] = defaultdict(list)
        self.gateway_password = ""  # once a step has enabled the gateway, each check uses it too
        self._namespace = namespace
        self._pods: list[ApplicationPod] = []

    def start(self) -> None:
        self._pods.append(ApplicationPod(self._namespace))
        self.call("start")

    def stop(self) -> None:
        """Stop the oldest pod, after its last write has ended."""
        pod = self._pods.pop(0)
        with pod.stack:
            pod.call("stop")
            self._take_events(pod)

    def restart(self) -> None:
        """Replace the pod as a rollout does: the old one works until the new one does."""
        assert self.call("channel_faults") == []
        self.start()
        self.stop()

    def close(self) -> None:
        for pod in self._pods:
            pod.stack.close()

    def call(self, method: str, *arguments: object) -> Any:
        return self._pods[-1].call(method, *arguments)

    def check(self) -> None:
        """Check that the subscriber still receives, that no key is lost, and that each job has counted once."""
        assert self.call("channel_faults") == []
        self._take_events(self._pods[-1])
        assert self.call("differing", self.keys) == []
        wait_until(lambda: not self.call("differing", self.jobs), "each job has counted once")
        if self.gateway_password:
            commands = f"AUTH {self.gateway_password}", "SET greeting hello"
            wait_until(lambda: self.call("ask_gateway", *commands) == ["+OK", "+OK"], "the gateway writes")

    def accept_outage(self) -> None:
        """Excuse the writes that have failed so far, in a step that takes the majority away."""
        self.check()
        self.events["writes_in_outage"] += self.events.pop("failed_writes", [])

    def forget_data(self) -> None:
        """Expect none of the writes so far, because all volumes are lost."""
        self.take_new_keys()
        self.keys, self.jobs = {}, {}

    def take_new_keys(self) -> list[str]:
        """Return the keys that were acknowledged since the last check."""
        before = set(self.keys)
        self._take_events(self._pods[-1])
        return sorted(self.keys.keys() - before)

    def _take_events(self, pod: ApplicationPod) -> None:
        for kind, events in pod.call("take_events").items():
            self.events[kind] += events
            if kind == "keys":
                self.keys |= {name: name for name in events}
            elif kind == "jobs":
                self.jobs |= {f"visits:{name}": 1 for name in events}

    def summary(self) -> str:
        count = defaultdict(int, {kind: len(events) for kind, events in self.events.items()})
        outage = f", besides {count['writes_in_outage']} in the outage" if count["writes_in_outage"] else ""
        return (
            f"{count['keys']} keys and {count['jobs']} jobs written, the slowest in "
            f"{max(self.events['durations_s'], default=0):.1f} s; {count['failed_writes']} writes failed{outage}; "
            f"{count['messages']} messages, {count['gaps']} gaps, {count['failed_publishes']} publishes failed; "
            f"all {len(self.keys)} keys and {len(self.jobs)} jobs so far are there"
        )
