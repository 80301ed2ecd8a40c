"""`gimmal node` runs a node.

Flags are passed on as text: `gimmal.node.config` merges them with the environment and the file, and checks them.
"""

from pathlib import Path
from typing import Annotated, Any

import typer

from gimmal.cli.app import Json, app, print_json


def _flag(metavar: str, text: str) -> Any:
    return typer.Option(metavar=metavar, help=text)


_ADDRESS = "HOST:PORT"
_AdvertiseClient = Annotated[str | None, _flag(_ADDRESS, "Address for clients elsewhere.  [default: --client]")]
_AdvertisePeer = Annotated[str | None, _flag(_ADDRESS, "Address for nodes elsewhere.  [default: --peer]")]
_AdvertisePubsub = Annotated[str | None, _flag(_ADDRESS, "Address for subscribers elsewhere.  [default: --pubsub]")]
_Config = Annotated[Path | None, _flag("FILE", "TOML file with settings.")]
_Name = Annotated[str | None, _flag("NAME", "Name of the node in the cluster.  [default: node1]")]
_Client = Annotated[str | None, _flag(_ADDRESS, "Listen address for clients.  [default: 127.0.0.1:7700]")]
_Peer = Annotated[str | None, _flag(_ADDRESS, "Listen address for other nodes.  [default: 127.0.0.1:7701]")]
_Pubsub = Annotated[str | None, _flag(_ADDRESS, "Listen address for subscribers.  [default: 127.0.0.1:7702]")]
_Networks = Annotated[
    str | None, _flag("NAME=CLIENT/PUBSUB,...", "Addresses of the node in further networks, for clients there.")
]
_Http = Annotated[
    str | None,
    _flag("[HOST:]PORT", "Serve metrics, probes and a live page; on 127.0.0.1 without a host.  [default: no HTTP]"),
]
_HttpPasswordFile = Annotated[
    Path | None, _flag("FILE", "Password for the metrics and the page. A node with a key needs it to serve them.")
]
_Bootstrap = Annotated[
    bool | None,
    typer.Option(
        "--bootstrap", help="Form a new cluster if no node in --join has one.  [default: only without --join]"
    ),
]
_Expect = Annotated[str | None, _flag("NUMBER", "Number of nodes that form the new cluster.  [default: 1]")]
_Join = Annotated[str | None, _flag(f"{_ADDRESS},...", "Peer addresses of nodes to join or to form a cluster with.")]
_ClusterKeyFile = Annotated[
    Path | None, _flag("FILE", "Key that all nodes share (gimmal keys new cluster). Clients then need keys too.")
]
_AccessFile = Annotated[Path | None, _flag("FILE", "Clients and their rights.  [default: only the cluster's key]")]
_Insecure = Annotated[
    bool | None,
    typer.Option("--insecure", help="Allow addresses that other machines can reach without a key.  [default: no]"),
]
_DataDir = Annotated[
    Path | None, _flag("DIRECTORY", "Where to store votes and cluster metadata.  [default: in memory]")
]
_Storage = Annotated[
    str | None,
    _flag("memory|disk", "Whether to store keys and queues in --data-dir.  [default: disk, if there is a --data-dir]"),
]
_Fsync = Annotated[
    str | None,
    _flag(
        "always|interval",
        "With --storage disk: sync before each acknowledgement, or five times a second.  [default: always]",
    ),
]
_Zone = Annotated[str | None, _flag("NAME", "Failure domain, such as a rack. Replicas go to different zones.")]
_Weight = Annotated[str | None, _flag("NUMBER", "Relative share of the partitions.  [default: 1]")]
_Partitions = Annotated[str | None, _flag("NUMBER", "Partitions of a new cluster, a power of two.  [default: 256]")]
_Replicas = Annotated[
    str | None, _flag("NUMBER", "Replicas of each partition in a new cluster, at most one per node.  [default: 3]")
]
_OnTotalLoss = Annotated[
    str | None,
    _flag(
        "refuse|empty",
        "For partitions without a complete replica: refuse operations, or reset to empty.  "
        "[default: empty with --replicas 1, else refuse]",
    ),
]
_MaxEntries = Annotated[str | None, _flag("NUMBER", "Maximum number of keys.  [default: no limit]")]
_MaxMemory = Annotated[str | None, _flag("BYTES", "Maximum memory for data, such as 512mb.  [default: no limit]")]
_Policy = Annotated[str | None, _flag("refuse|lru", "At a limit: refuse writes, or evict keys.  [default: refuse]")]
_SubscriberBacklog = Annotated[
    str | None, _flag("BYTES", "Maximum buffer for each slow subscriber, such as 8mb.  [default: 64mb]")
]
_CopyRate = Annotated[
    str | None, _flag("BYTES", "Maximum bytes per second for moving replicas, such as 32mb.  [default: 32mb]")
]
_ConnectionsMax = Annotated[str | None, _flag("NUMBER", "Maximum number of client connections.  [default: 10000]")]
_ConnectionsPerAddress = Annotated[
    str | None, _flag("NUMBER", "Maximum number of client connections from one address.  [default: 1000]")
]
_LostAfterS = Annotated[
    str | None, _flag("SECONDS", "When to replace the replicas of a failed node; equal on all nodes.  [default: 60]")
]
_LogLevel = Annotated[str | None, _flag("LEVEL", "debug, info, warning or error.  [default: info]")]
_TestingFaults = Annotated[Path | None, typer.Option(hidden=True)]
"""Set by `gimmal.testing`. It is a flag only, so no environment variable or file can inject faults."""


@app.command()
def node(
    context: typer.Context,
    *,
    config: _Config = None,
    name: _Name = None,
    client: _Client = None,
    peer: _Peer = None,
    pubsub: _Pubsub = None,
    advertise_client: _AdvertiseClient = None,
    advertise_peer: _AdvertisePeer = None,
    advertise_pubsub: _AdvertisePubsub = None,
    networks: _Networks = None,
    http: _Http = None,
    http_password_file: _HttpPasswordFile = None,
    bootstrap: _Bootstrap = None,
    expect: _Expect = None,
    join: _Join = None,
    cluster_key_file: _ClusterKeyFile = None,
    access_file: _AccessFile = None,
    insecure: _Insecure = None,
    data_dir: _DataDir = None,
    storage: _Storage = None,
    fsync: _Fsync = None,
    zone: _Zone = None,
    weight: _Weight = None,
    partitions: _Partitions = None,
    replicas: _Replicas = None,
    on_total_loss: _OnTotalLoss = None,
    max_entries: _MaxEntries = None,
    max_memory: _MaxMemory = None,
    policy: _Policy = None,
    subscriber_backlog: _SubscriberBacklog = None,
    copy_rate: _CopyRate = None,
    connections_max: _ConnectionsMax = None,
    connections_per_address: _ConnectionsPerAddress = None,
    lost_after_s: _LostAfterS = None,
    log_level: _LogLevel = None,
    testing_faults: _TestingFaults = None,
    as_json: Json = False,
) -> None:
    """Run a node until SIGTERM or Ctrl-C.

    Without options, the node is a cluster of one. To form a cluster of three, start each node with --bootstrap
    --expect 3 and --join with the peer addresses of all three. To add a node later, start it with --join only.

    Order of precedence: flag, environment variable (GIMMAL_MAX_ENTRIES for --max-entries), file (--config or
    GIMMAL_CONFIG), default.
    """
    from gimmal.node.config import (  # noqa: PLC0415
        NAMES,
        load_config,
    )
    from gimmal.node.run import run_node  # noqa: PLC0415

    # Every name in NAMES is a parameter of this function.
    settings = load_config({setting: context.params[setting] for setting in NAMES}, file=config)
    if settings.http is None:
        run_node(settings, testing_faults)
    else:
        from gimmal.monitoring.routes import open_http  # noqa: PLC0415

        run_node(settings, testing_faults, open_http)
    if as_json:
        print_json({"node": settings.name, "stopped": True})
