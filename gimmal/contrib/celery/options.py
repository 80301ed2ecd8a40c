"""Checks the Celery options that were written for Redis. Each keeps its meaning here, or is refused by its name."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

import celery
from celery.app.defaults import DEFAULTS
from celery.exceptions import ImproperlyConfigured

# kombu applies these itself, and copies the retry policy of each publish into the options of its connection.
_OF_KOMBU: Final = (
    "body_encoding callback connect_retries_timeout errback interval_max interval_start interval_step max_retries "
    "on_revive retry_errors"
)
_OF_TRANSPORT: Final = "confirm_publish", "global_keyprefix", "priority_steps", "queue_order_strategy", "queue_settings"
_OF_BACKEND: Final = "global_keyprefix", "result_chord_ordered", "retry_policy"
_OF_RETRY_POLICY: Final = "interval_max", "interval_start", "interval_step", "max_retries", "timeout"
_REDIS_SETTINGS: Final = (
    "backend_credential_provider backend_health_check_interval backend_use_ssl client_name db host max_connections "
    "password port retry_on_timeout socket_connect_timeout socket_keepalive socket_timeout username"
)
_NAMES_BY_REASON: Final = {
    "the cluster redelivers the tasks of a lost worker, and a running task has no time limit": (
        "ack_emulation unacked_index_key unacked_key unacked_mutex_expire unacked_mutex_key unacked_restore_interval "
        "unacked_restore_limit unacked_restore_throttle visibility_timeout"
    ),
    "the client retries each operation until its timeout, which is in the URL: gimmal://host:7700/?timeout=5": (
        "additional_connection_errors retry_on_timeout socket_connect_timeout socket_timeout"
    ),
    "a process has one client, which checks its connections itself": (
        "backend_health_check_interval client_name health_check_interval max_connections socket_keepalive "
        "socket_keepalive_options"
    ),
    "a key file encrypts the connections and identifies the client: gimmal://host:7700/?key_file=app.key": (
        "backend_credential_provider backend_use_ssl credential_provider password reauth_check_interval ssl userid "
        "username"
    ),
    "the URL has the seeds, and the client finds the leaders itself": (
        "host master_name min_other_sentinels port sentinel_fanout_compat sentinel_kwargs"
    ),
    "a cluster has no databases; global_keyprefix separates applications": "db virtual_host",
    "a fanout exchange is a list of queues, as with RabbitMQ": "fanout_patterns fanout_prefix",
    "all priorities are in one queue": "sep",
    "consumers do not poll": "polling_interval",
    "a message without a route is dropped": "deadletter_queue",
}
_REASON_BY_NAME: Final = {name: reason for reason, names in _NAMES_BY_REASON.items() for name in names.split()}


def check_connection(connection: Any) -> None:
    """Raise ImproperlyConfigured if a `kombu.Connection` has an option that the transport does not honour."""
    options = connection.transport_options
    _refuse("broker_transport_options", options.keys() - _OF_KOMBU.split(), _OF_TRANSPORT)
    given = [name for name in ("credential_provider", "password", "ssl", "userid") if getattr(connection, name, None)]
    _refuse("the broker's settings", given if connection.virtual_host in (None, "/") else [*given, "virtual_host"])
    _check_prefix("broker_transport_options", options)
    if any("cluster_id=" in url for url in connection.alt):
        raise ImproperlyConfigured(
            "broker_url: kombu loses cluster_id when it switches between alternate URLs; use one URL with all nodes, "
            "such as 'gimmal://a:7700,b:7700/?cluster_id=5f0c93ab'"
        )
    if not isinstance(confirms := options.get("confirm_publish", True), bool):
        raise ImproperlyConfigured(f"broker_transport_options: confirm_publish is {confirms!r}; use True or False")
    if options.get("queue_order_strategy", "round_robin") != "round_robin":
        raise ImproperlyConfigured(
            "broker_transport_options: gimmal supports only the queue_order_strategy 'round_robin', because a worker "
            "prefetches from each of its queues; remove it, and use one queue with priorities"
        )
    steps = options.get("priority_steps", [0])
    if not (isinstance(steps, list | tuple | range) and 0 in steps and all(step in range(10) for step in steps)):
        raise ImproperlyConfigured(
            f"broker_transport_options: priority_steps is {steps!r}; use a list of priorities from 0 to 9 that has 0"
        )


def check_backend(settings: Any) -> None:
    """Raise ImproperlyConfigured if the settings of an application have one that the backend does not honour."""
    options = settings.result_backend_transport_options or {}
    _refuse("result_backend_transport_options", options, _OF_BACKEND)
    _refuse("retry_policy of result_backend_transport_options", options.get("retry_policy", ()), _OF_RETRY_POLICY)
    _check_prefix("result_backend_transport_options", options)
    names = (f"redis_{name}" for name in _REDIS_SETTINGS.split())
    _refuse("the backend's settings", [name for name in names if settings.get(name) not in (None, DEFAULTS.get(name))])
    if settings.result_compression and celery.VERSION < (5, 7):
        raise ImproperlyConfigured("result_compression would have no effect: remove it, or install Celery 5.7 or newer")


def _refuse(where: str, names: Iterable[str], honoured: Collection[str] = ()) -> None:
    unknown = f"it is none of {', '.join(honoured)}"
    refused = [
        f"{name} ({_REASON_BY_NAME.get(name.removeprefix('redis_'), unknown)})"
        for name in sorted(names)
        if name not in honoured
    ]
    if refused:
        raise ImproperlyConfigured(f"{where}: remove what gimmal does not support: {'; '.join(refused)}")


def _check_prefix(where: str, options: Mapping[str, Any]) -> None:
    if not isinstance(prefix := options.get("global_keyprefix") or "", str):
        raise ImproperlyConfigured(f"{where}: global_keyprefix is {prefix!r}; use a str such as 'staging:'")
