"""A `ContainerCluster` whose nodes run, but whose ports are on another host, says so."""

from unittest import mock

import pytest

from gimmal.errors import InvalidArgument, NoRoute
from gimmal.testing import ContainerCluster


def test_the_error_says_where_the_ports_are() -> None:
    with (
        mock.patch("gimmal.testing.containers.cluster.Engine") as engine,
        mock.patch("gimmal.testing.containers.cluster.NetworkFaults"),
        mock.patch("gimmal.testing.containers.cluster.socket") as socket,
    ):
        socket.create_connection.side_effect = ConnectionRefusedError("refused")
        container = engine.return_value.create.return_value
        container.attrs = {"State": {"Pid": 1, "Running": True}}
        container.logs.return_value = b"serving"
        with pytest.raises(NoRoute, match=r"n1 runs, but could not be reached .* within 0.01 s.*--network=host"):
            ContainerCluster(1, start_timeout=0.01)
    engine.return_value.close.assert_called()


def test_a_wrong_time_to_start_is_refused_before_anything_starts() -> None:
    with pytest.raises(InvalidArgument, match="start_timeout"):
        ContainerCluster(start_timeout=-1)
