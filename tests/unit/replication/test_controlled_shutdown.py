"""A node that shuts down requests its fencing."""

from tests.harness.cluster.single_node import lone


def test_fencing_is_requested_once_until_the_table_contains_it() -> None:
    """The reply arrives before the table. The node sends no second request in between."""
    node = lone()
    control = node.core.control
    meta_client = control.lifecycle.meta_client
    control.request_own_fencing(node.now)
    assert len(meta_client._request_by_number) == 1
    meta_client.forget_requests()  # as after a reply
    control.request_own_fencing(node.now + 0.1)
    assert len(meta_client._request_by_number) == 0
    control.request_own_fencing(node.now + 1.5)
    assert len(meta_client._request_by_number) == 1, "the request is repeated if the table does not change"
