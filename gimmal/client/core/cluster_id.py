"""The option `cluster_id`, with which an application names the only cluster that its client may use.

A `cluster_id` is a cluster's id in hexadecimal digits, or at least the first eight digits of that id. If the
application does not set the option, the client may use any cluster. Inside the client, an empty string stands for that
case, but the application cannot pass an empty string.
"""

import re
from collections.abc import Mapping
from typing import Final

from gimmal.errors import InvalidArgument

_CLUSTER_ID_PATTERN: Final = re.compile(r"[0-9a-fA-F]{8,32}")
"""A valid `cluster_id` option: a cluster's id of 32 hexadecimal digits, or at least its first eight digits.

Eight digits are enough, because ids are random: two clusters share that prefix only once in four billion cases.
"""


def checked_cluster_id(given: object) -> str:
    """Validate a `cluster_id` that the user has given, and return it in lower case.

    Raises:
        TypeError: it is not a str.
        InvalidArgument: it is not 8 to 32 hexadecimal digits.
    """
    if not isinstance(given, str):
        raise TypeError(f"cluster_id must be a str, not {type(given).__name__}")
    if not _CLUSTER_ID_PATTERN.fullmatch(given):
        raise InvalidArgument("cluster_id must be the id that `gimmal status` shows, or at least its first 8 digits")
    return given.lower()


def admits(cluster_id: str, cluster: str) -> bool:
    """Return whether a client with this `cluster_id` may use `cluster`, which is a full id in hexadecimal digits."""
    return cluster.startswith(cluster_id)


def describe_wrong_cluster(cluster_id: str, cluster_by_address: Mapping[str, str]) -> str:
    """Return the error message for a client that expects `cluster_id`, but reaches only other clusters.

    `cluster_by_address` has the hexadecimal id of the cluster that has replied at each address.
    """
    found = ", ".join(f"{address} belongs to cluster {cluster}" for address, cluster in cluster_by_address.items())
    return (
        f"this client may use only cluster {cluster_id}, but {found}. If the cluster was rebuilt, update cluster_id "
        "to the id of the new cluster. Otherwise check the seeds"
    )
