"""Makes a mutant from a unit test that fails without its rule."""

from collections.abc import Callable, Mapping
from inspect import signature
from typing import Any, Final, TypeAlias

import pytest

from tests.changes import Change
from tests.harness.cluster.awaited import SimulatedClient
from tests.harness.cluster.queue_world import QueueWorld
from tests.harness.cluster.replicated_network import three_replicas
from tests.sim.mutants.mutant import Mutant

Fixtures: TypeAlias = Mapping[str, Callable[[Callable[[str], Any]], Any]]
"""A function for each name of a fixture. Its argument returns another fixture."""

_OF_TRANSACTIONS: Final[Fixtures] = {
    "world": lambda fixture: QueueWorld(table=three_replicas(8)),
    "client": lambda fixture: fixture("world").client(),
    "db": lambda fixture: SimulatedClient(fixture("client")),
}


def of_test(name: str, change: Change, test: Callable[..., None], **options: Any) -> Mutant:
    """Return a mutant that only `test` detects. The options are those of `with_fixtures`."""
    return Mutant(name, (change,), test=with_fixtures(test, **options))


def with_fixtures(
    test: Callable[..., None],
    *,
    fixtures: Fixtures = _OF_TRANSACTIONS,
    fails_with: tuple[type[Exception], ...] = (),
    **parameters: object,
) -> Callable[[], None]:
    """Return a function that runs a test outside of pytest. The errors in `fails_with` count as its failure.

    The test gets `parameters`, and those of `fixtures` and `monkeypatch` that it names.
    """

    def run() -> None:
        values = dict(parameters)

        def fixture(wanted: str) -> Any:
            if wanted not in values:
                values[wanted] = fixtures[wanted](fixture)
            return values[wanted]

        with pytest.MonkeyPatch.context() as patch:
            values["monkeypatch"] = patch
            arguments = {wanted: fixture(wanted) for wanted in signature(test).parameters}
            try:
                test(**arguments)
            except fails_with as failure:
                raise AssertionError(test.__name__) from failure

    return run
