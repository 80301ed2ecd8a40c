"""A pytest plugin that selects the tests of redis-py for the scope of the gateway.

A test in `test_commands.py` is selected if it is named after a command of the gateway. All tests of the other files are
selected, unless they need Redis Cluster or bring their own client. `SKIPPED` has the reason for each exception.
"""

import re

import pytest

from gimmal.gateway.scope import COMMANDS

NAMES = [name.decode().lower().replace(" ", "_") for name in COMMANDS]
NAMES += ["delete", "delitem", "getitem", "binary_get_set", "large_responses", "case_insensitive", "never_decode"]
IN_SCOPE = re.compile(rf"test_({'|'.join(NAMES)})(_|$)")

SKIPPED = {
    "needs sharded channels": r"(?i:shard)|ssubscribe|test_ignore_(all|individual)_subscribe",
    "needs bitmaps": r"test_(get_set_bit|pipeline_with_bitfield)$",
    "uses BYLEX with different scores, which Redis does not define": r"test_zrangestore$",
    "expects another lag than Redis 7.0 and Valkey give": r"test_xgroup_create_entriesread$",
    "needs a key with an empty name": r"test_zrangestore_empty_destination$",
    "needs further settings in CONFIG GET": r"test_config_get(_multi_params)?$",
    "needs CONFIG SET, ACL or CLIENT KILL": r"test_auth$|errorstat|ConnectionKilled|redacts_credentials",
    "needs statistics in INFO": r"info_multi_sections",
    "needs 100 commands, or subcommands of COMMAND": r"test_command(_count|_docs|_list|_getkeys\w*)?$",
    "needs filters of CLIENT LIST": r"test_client_list_(types_not_replica|replica|client_id)$",
    "needs MONITOR": r"test_watch_(exec_no|reset)_unwatch$",
    "needs PUBSUB": r"TestPubSubSubcommands|numsub",
    "uses no server": r"MetricsRecording|RetryChecker|RedisDown|TestClusterPubSub|test_cluster_(info|keyslot)",
}


def is_selected(item):
    if item.get_closest_marker("onlycluster") or item.get_closest_marker("fixed_client"):
        return False
    return item.path.name != "test_commands.py" or bool(IN_SCOPE.match(item.originalname))


def pytest_collection_modifyitems(config, items):
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
    for item in items:
        for reason, pattern in SKIPPED.items():
            if re.search(pattern, f"{item.parent.name}::{item.originalname}"):
                item.add_marker(pytest.mark.skip(reason=reason))
