"""What a client remembers of its deliveries does not grow with time."""

from gimmal.client.deliveries import Deliveries, Receipt

CLIENT = b"c" * 16


def test_a_group_is_forgotten_after_its_last_delivery() -> None:
    now_s = 0.0
    deliveries = Deliveries(1, CLIENT, clock=lambda: now_s)
    unsettled = Receipt(b"queue", b"slow", 0, 1, 1, CLIENT)
    deliveries.add([unsettled], 0, lease_s=10_000)
    for number in range(1_000):
        now_s += 1
        receipt = unsettled._replace(group=b"group %d" % number)
        deliveries.add([receipt], 0, lease_s=30)
        assert deliveries.find(b"queue", receipt.message_id) == [receipt, unsettled]
        deliveries.remove([receipt])
    assert len(deliveries._groups) < 100
