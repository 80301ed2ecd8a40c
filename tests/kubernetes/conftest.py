"""One installation for all steps of the guide, and the checks after each step."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from tests.kubernetes.load import Load
from tests.kubernetes.namespace import GUIDE, Namespace


@pytest.fixture(scope="module")
def namespace(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Namespace]:
    """A namespace with the chart and the example's worker. The guide's last section removes the chart again."""
    context, image = pytestconfig.option.kube_context, pytestconfig.option.kube_image
    if not (context and image):
        pytest.skip("needs a cluster: make faults-kubernetes CONTEXT=... IMAGE=...")
    namespace = Namespace(context, image, tmp_path_factory.mktemp("kubernetes"))
    with namespace.created():
        try:
            for block in (*GUIDE["Install"], *GUIDE["Connect an application"]):
                namespace.run(block)
        except AssertionError:
            print(namespace.describe())
            raise
        yield namespace
        uninstall, delete_data = GUIDE["Uninstall"]
        namespace.run(uninstall)
        namespace.run("kubectl get pvc/data-gimmal-0 secret/gimmal-nodes")
        namespace.run(delete_data)
        assert namespace.read("kubectl get pvc,secret,job --output json")["items"] == []


@pytest.fixture(scope="module")
def load(namespace: Namespace) -> Iterator[Load]:
    with closing(Load(namespace)) as load:
        load.start()
        yield load


@pytest.fixture(autouse=True)
def _step(
    namespace: Namespace, load: Load, report: Callable[[str], None], request: pytest.FixtureRequest
) -> Iterator[None]:
    """Each step has to leave three nodes in sync, without a failed write or a lost key or job."""
    began_at, failed_before = time.monotonic(), request.session.testsfailed
    load.events.clear()
    yield
    if request.session.testsfailed > failed_before:
        report(namespace.describe())
        return
    try:
        namespace.wait_until_in_sync()
        load.check()
        report(f"\n    {time.monotonic() - began_at:.0f} s: {load.summary()}")
        assert not load.events["failed_writes"], "\n".join(load.events["failed_writes"])
        assert load.events["keys"], "the writer has stopped"
    except AssertionError:
        print(namespace.describe())
        raise
