"""The commands of `docs/how-to/kubernetes.md`, and faults, on a real Kubernetes: `make faults-kubernetes`.

Each test is a step that can also run alone. `conftest.py` installs the chart, and checks the load after each step.
"""

import base64
import json
import re
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.kubernetes.load import Load
from tests.kubernetes.namespace import GUIDE, Namespace, wait_until

pytestmark = pytest.mark.timeout(1200)

UPGRADE = 'helm upgrade gimmal "$CHART" --reset-then-reuse-values'
STATUS = "kubectl exec gimmal-0 -- gimmal status --json"
NEW_CLIENTS = 100


def revision(namespace: Namespace) -> int:
    return int(namespace.read("helm status gimmal --output json")["version"])


def delete_pods(namespace: Namespace, *pods: str) -> None:
    old = {namespace.pods()[pod]["metadata"]["uid"] for pod in pods}
    # kubectl may wait for ever, if a pod is replaced while it waits for another one.
    namespace.run(f"kubectl delete pod --wait=false {' '.join(pods)}")
    wait_until(lambda: old.isdisjoint(pod["metadata"]["uid"] for pod in namespace.pods().values()), "the pods are gone")


def lose_volumes(namespace: Namespace, *pods: str) -> None:
    namespace.run(f"kubectl delete pvc --wait=false {' '.join(f'data-{pod}' for pod in pods)}")
    delete_pods(namespace, *pods)
    for pod in pods:
        namespace.wait_for_output(f"kubectl exec {pod} -- gimmal health --live", f"node {pod} at")


def wait_for_dns(namespace: Namespace, load: Load) -> None:
    addresses = sorted(pod["status"]["podIP"] for pod in namespace.pods().values())
    wait_until(lambda: load.call("seed_addresses") == addresses, "the seed has the addresses of the present pods")


def test_install(namespace: Namespace, report: Callable[[str], None]) -> None:
    (install,) = GUIDE["Install"]
    commands = re.split(r"[\n;|&]+", install.strip())
    assert len(commands) <= 3
    addresses = [address["ip"] for pod in namespace.pods().values() for address in pod["status"]["podIPs"]]
    version = namespace.read("kubectl get --raw /version")["gitVersion"]
    report(f"\n    {len(commands)} commands on Kubernetes {version}; the pods have {', '.join(addresses)}")
    assert [node["max_memory_bytes"] for node in namespace.read(STATUS)["nodes"]] == [512 * 2**20] * 3


def test_redis_gateway(namespace: Namespace, load: Load) -> None:
    (enable,) = GUIDE["Serve Redis clients"]
    namespace.run(enable)
    load.gateway_password = namespace.run(
        "kubectl get secret gimmal-redis --output 'go-template={{.data.password | base64decode}}'"
    )
    load.check()
    (refusal,) = load.call("ask_gateway", "SET greeting hello")
    assert refusal.startswith("-NOAUTH")

    namespace.run(f"{UPGRADE} --set redis.replicas=2 --wait")
    keys = sorted(f"scan:{number}" for number in range(500))
    written = load.call("ask_gateway", f"AUTH {load.gateway_password}", f"MSET {' 1 '.join(keys)} 1")
    assert written == ["+OK", "+OK"]
    for _ in range(5):
        assert load.call("scan_gateway", load.gateway_password) == keys


def test_laptop(namespace: Namespace, load: Load) -> None:
    commands, forward_clients, own_commands, print_password, forward = GUIDE["Look from a laptop"]
    wait_until(lambda: not load.call("differing", {"visits:home": 1}), "the guide's job has run")
    assert namespace.run(commands).endswith("\n1\n")
    with namespace.started(f"{forward_clients}wait"):
        for port in re.findall(r"(\d+):7700", forward_clients):
            namespace.wait_for_output(f"GIMMAL_KEY_FILE=cluster.key gimmal health --node 127.0.0.1:{port}", "serving")
        output = namespace.run(own_commands)
        assert output.count(" serving ") == 3
        assert "\n1\n" in output
    login = base64.b64encode(f"anybody:{namespace.run(print_password).strip()}".encode()).decode()
    with namespace.started(forward.replace(" 7703", " :7703")) as process:  # from any free port
        assert process.stdout is not None
        (address,) = re.findall(r"127\.0\.0\.1:\d+", process.stdout.readline())
        for headers, status in (({}, 401), ({"Authorization": f"Basic {login}"}, 200)):
            with closing(HTTPConnection(address, timeout=60)) as connection:
                connection.request("GET", "/", headers=headers)
                response = connection.getresponse()
                assert (response.status, bool(response.read())) == (status, True)


def test_monitor(namespace: Namespace) -> None:
    (enable,) = GUIDE["Monitor"]
    if "podmonitors" not in namespace.run("kubectl api-resources --api-group monitoring.coreos.com"):
        pytest.skip("the cluster lacks the resource types of the Prometheus Operator")
    namespace.run(enable)
    namespace.run("kubectl get podmonitor/gimmal prometheusrule/gimmal")


def test_hung_pod(namespace: Namespace, load: Load, report: Callable[[str], None]) -> None:
    signal_all = "kubectl exec gimmal-2 -- bash -c 'kill -{} -1'"  # all processes of the pod, except this shell
    wait_for_dns(namespace, load)
    before = namespace.containers()
    namespace.run(signal_all.format("STOP"))
    assert load.call("connect", NEW_CLIENTS) == []
    wait_until(lambda: "gimmal-2" not in namespace.ready(), "Kubernetes has noticed the hung pod")
    assert namespace.ready() == ["gimmal-0", "gimmal-1"]
    assert namespace.containers() == before, "the pod was restarted, so some clients have not met it"
    report(f"\n    {NEW_CLIENTS} of {NEW_CLIENTS} new clients have written, and the other two pods are ready")
    namespace.run(signal_all.format("CONT"))


def test_rollout(namespace: Namespace) -> None:
    (upgrade,) = GUIDE["Upgrade"]
    before = namespace.containers()
    namespace.run(upgrade)
    assert before.isdisjoint(namespace.containers())


def test_deleted_pod(namespace: Namespace) -> None:
    namespace.run("kubectl delete pod gimmal-1")


def test_eviction(namespace: Namespace) -> None:
    """Only the disruption budget keeps the second eviction from taking the majority away."""
    wait_until(lambda: namespace.evict("gimmal-0"), "the first pod is evicted")
    wait_until(lambda: namespace.evict("gimmal-1"), "the second pod is evicted")


def test_bad_setting_and_rollback(namespace: Namespace) -> None:
    investigate, roll_back, _ = GUIDE["Roll back"]
    good, before = revision(namespace), namespace.containers()
    namespace.run(f"{UPGRADE} --set settings.log_levle=debug")
    namespace.wait_for_output("kubectl logs gimmal-2", "unknown setting 'log_levle'")
    assert "gimmal-2 is down" in namespace.run(f"{UPGRADE} --set settings.log_level=debug", status=1)
    assert namespace.ready() == ["gimmal-0", "gimmal-1"]
    assert not namespace.evict("gimmal-0")
    namespace.run(investigate)
    namespace.run(f"REVISION={good}\n{roll_back}")
    assert len(before & namespace.containers()) == 2


def test_replaced_volume(namespace: Namespace) -> None:
    (replace,) = GUIDE["Replace a volume"]
    claim = "kubectl get pvc data-gimmal-1 --output json"
    before = namespace.read(claim)["spec"]["volumeName"]
    namespace.run(replace)
    assert namespace.read(claim)["spec"]["volumeName"] != before


def test_empty_pod(namespace: Namespace, load: Load, report: Callable[[str], None]) -> None:
    """A wrong `join` keeps the pod empty. The upgrade that repairs it has to be forced."""

    def set_join(join: str | None) -> None:
        namespace.run(f"kubectl patch configmap gimmal-members --patch '{json.dumps({'data': {'join': join}})}'")

    set_join("127.0.0.1:1")
    lose_volumes(namespace, "gimmal-2")
    wait_for_dns(namespace, load)
    assert load.call("connect", NEW_CLIENTS) == []
    assert namespace.read("kubectl exec gimmal-2 -- gimmal health --live --json")["cluster"] == ""
    assert namespace.ready() == ["gimmal-0", "gimmal-1"]
    report(f"\n    {NEW_CLIENTS} of {NEW_CLIENTS} new clients have written, and the other two pods are ready")
    set_join(None)  # Helm does not overwrite a field that kubectl has set
    namespace.run(f"{UPGRADE} --no-hooks && kubectl delete pod gimmal-2")


def test_scale_to_five_and_back(namespace: Namespace) -> None:
    grow, shrink = GUIDE["Scale"]
    _, _, withdraw_rollback = GUIDE["Roll back"]
    with_three, before = revision(namespace), namespace.containers()
    namespace.run(grow)
    for command in (f"{UPGRADE} --set nodes=3", f"helm rollback gimmal {with_three}"):
        assert "gimmal-4 would be removed, but is not drained" in namespace.run(command, status=1)
    namespace.run(withdraw_rollback)

    def has_spread() -> bool:
        status = namespace.read(STATUS)
        return sum(node["partitions_led"] > 0 for node in status["nodes"]) == 5 and not status["partitions_reassigned"]

    wait_until(has_spread, "five nodes lead partitions")
    namespace.run(shrink)
    wait_until(lambda: len(namespace.read(STATUS)["nodes"]) == 3, "the drained nodes are removed")
    assert namespace.containers() == before


def test_rotated_secret(namespace: Namespace, load: Load) -> None:
    add, switch, restart = GUIDE["Rotate the secret"]
    before = namespace.containers()
    old_secret = "kubectl exec --stdin gimmal-0 -- sh -c 'GIMMAL_KEY=$(cat) gimmal count' < old.key"
    namespace.run(f"cp cluster.key old.key && {old_secret}")
    namespace.run(add)
    load.restart()
    namespace.run(switch)
    namespace.run(restart)
    load.restart()
    assert load.events["failed_publishes"] == []
    assert "AuthenticationFailed" in namespace.run(old_secret, status=1)
    assert namespace.containers() == before


def test_all_pods_deleted(namespace: Namespace, load: Load) -> None:
    delete_pods(namespace, *namespace.pods())
    namespace.wait_until_in_sync()
    wait_for_dns(namespace, load)
    load.accept_outage()


def test_backup_and_restore(namespace: Namespace, load: Load) -> None:
    enable, back_up, download = GUIDE["Back up"]
    stop, restore = GUIDE["Restore a backup"]
    namespace.run(enable)
    load.check()
    before_backup = dict(load.keys), dict(load.jobs)
    namespace.run(back_up)
    namespace.run(download)
    load.stop()
    namespace.run(stop)
    namespace.run(f"kubectl exec gimmal-0 -- gimmal del {min(before_backup[0])}")  # the mistake that the backup undoes
    namespace.run(restore)
    load.keys, load.jobs = before_backup
    load.start()


def test_reinstallation(namespace: Namespace, load: Load) -> None:
    """The Job of the new installation finds the cluster on the volumes."""
    uninstall, _ = GUIDE["Uninstall"]
    namespace.run(f"helm get values gimmal --output yaml > values.yaml && {uninstall}")
    namespace.run('helm install gimmal "$CHART" --values values.yaml --wait --wait-for-jobs')
    assert "nothing was changed" in namespace.run("kubectl logs job/gimmal-init")
    namespace.wait_until_in_sync()
    wait_for_dns(namespace, load)
    load.accept_outage()


def test_all_volumes_lost(namespace: Namespace, load: Load) -> None:
    """Neither new pods, nor an upgrade, nor a rollback to the installation create a cluster."""
    (init,) = GUIDE["Recover after all volumes are lost"]
    load.check()
    namespace.run(UPGRADE)
    last = revision(namespace)
    lose_volumes(namespace, "gimmal-0", "gimmal-1", "gimmal-2")
    namespace.run("helm rollback gimmal 1 --no-hooks")
    namespace.run("kubectl wait job gimmal-init --for condition=Complete --timeout 5m")
    namespace.run(f"helm rollback gimmal {last} --no-hooks && {UPGRADE} --no-hooks")
    # This reason has no other part, so the nodes have found each other.
    namespace.wait_for_output("kubectl exec gimmal-0 -- gimmal health", "no cluster yet: its data directory is empty")
    wait_until(lambda: "data directory is empty" in load.call("refusal"), "the running client gets the reason")
    load.forget_data()
    assert "data directory is empty" in load.call("refusal")
    assert (load.take_new_keys(), namespace.ready()) == ([], [])
    assert "created cluster" in namespace.run(init)
    wait_until(lambda: not load.call("refusal"), "the running client continues")
    assert "nothing was changed" in namespace.run(init, status=3)
    wait_for_dns(namespace, load)
    load.accept_outage()


def test_two_lost_volumes(namespace: Namespace, load: Load) -> None:
    stop, rescue, recreate, restore = GUIDE["Recover after two lost volumes"]
    load.check()
    lose_volumes(namespace, "gimmal-1", "gimmal-2")
    assert "no majority" in namespace.run("kubectl exec gimmal-0 -- gimmal status", status=1)
    load.stop()
    namespace.run(stop)
    namespace.run(rescue, status=3)
    lookup = "kubectl exec gimmal-0 -- getent ahosts gimmal"  # the cache may still say that there are no pods
    wait_until(lambda: namespace.attempt(lookup).returncode == 0, "the DNS cache has the old pods")
    namespace.run(recreate)
    namespace.run(restore)
    load.start()
    load.accept_outage()
