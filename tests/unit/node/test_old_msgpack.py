"""Applications may need an old msgpack, which leaks malformed data. A node that strangers can reach must not use it."""

import pytest

from gimmal.errors import ConfigError
from gimmal.node import run
from gimmal.node.config import NodeConfig


def test_a_node_that_others_can_reach_refuses_an_old_msgpack(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "FREES_AFTER_ERROR", False)
    with pytest.raises(ConfigError, match=r"needs msgpack 1\.2 or newer to listen on 10\.0\.0\.5:7700"):
        run.run_node(NodeConfig(client="10.0.0.5:7700"))
    run._check_msgpack(NodeConfig(client="10.0.0.5:7700", insecure=True))
    run._check_msgpack(NodeConfig())
