"""The operations of clients, as the parts of a node pass them on."""

from gimmal.types import Command, LowWatermark, Operation


class ReceivedOperation:
    """The fields of an `Operation` by name. When compiled, they are also faster to read than those of the tuple."""

    __slots__ = ("command", "epoch", "low_watermark", "number", "partition", "session")

    def __init__(self, operation: Operation) -> None:
        number, partition, epoch, session, low_watermark, command = operation
        self.number: int = number
        self.partition: int = partition
        self.epoch: int = epoch
        self.session: int = session
        self.low_watermark: LowWatermark = low_watermark
        self.command: Command = command
