"""`gimmal publish` and `gimmal subscribe`: pub/sub from the command line.

`subscribe` prints messages to standard output, and the start of the subscription and missed messages to standard error.
With `--json`, missed messages are objects on standard output.
"""

from typing import TYPE_CHECKING, Annotated

import typer

from gimmal.cli.app import (
    DONE,
    FAILED,
    Json,
    app,
    print_json,
    print_problem,
    print_text,
    print_value,
)
from gimmal.cli.keys import TakesNegativeNumbers, given, value_of, with_client

if TYPE_CHECKING:
    from gimmal.client.pubsub.inbox import ChannelMessage, Gap
    from gimmal.client.sync.client import Client


Channel = Annotated[str, typer.Argument(metavar="CHANNEL")]


@app.command(cls=TakesNegativeNumbers)
@with_client
def publish(
    client: "Client",
    channel: Channel,
    messages: Annotated[list[str], typer.Argument(metavar="MESSAGE")],
    *,
    as_json: Json = False,
) -> None:
    """Publish messages on a channel.

    Prints the number of subscriptions that receive them. Messages are not stored, so later subscriptions do not receive
    them. A decimal MESSAGE such as 42 or -7 is sent as an integer of up to 64 bits, any other as text.
    """
    receivers = client.publish_many(given(channel), [value_of(word) for word in messages])
    if as_json:
        print_json({"channel": given(channel), "receivers": receivers})
    else:
        print_text(str(receivers))


@app.command()
@with_client
def subscribe(
    client: "Client",
    channel: Channel,
    *,
    pattern: Annotated[
        bool,
        typer.Option("--pattern", help="CHANNEL is a pattern such as 'news.*'. Print the channel of each message."),
    ] = False,
    count: Annotated[
        int | None, typer.Option("--count", "-n", min=1, metavar="NUMBER", help="Exit after this number of messages.")
    ] = None,
    wait: Annotated[
        float | None, typer.Option(min=0.0, metavar="SECONDS", help="Exit after this time without a message.")
    ] = None,
    as_json: Json = False,
) -> int:
    """Print the messages of a channel until Ctrl-C.

    Missed messages are reported on standard error. With --json, each line has `channel` and `payload`, or `channel` and
    `missed`: the number of missed messages, or null if it is unknown. Exits with status 1 if it printed fewer messages
    than --count.
    """
    left = count
    with client.subscribe(given(channel), pattern=pattern) as subscription:
        print_problem(f"subscribed to {channel!r}; press Ctrl-C to exit")
        try:
            while left != 0 and (event := subscription.get(wait)) is not None:
                is_message = _print_event(event, with_channel=pattern, as_json=as_json)
                if left is not None and is_message:
                    left -= 1
        except KeyboardInterrupt:
            pass
    return FAILED if left else DONE


def _print_event(event: "ChannelMessage | Gap", *, with_channel: bool, as_json: bool) -> bool:
    """Print an event; return whether it is a message."""
    from gimmal.client.pubsub.inbox import Gap  # noqa: PLC0415

    is_message = not isinstance(event, Gap)
    if as_json:
        print_json(event._asdict())
    elif isinstance(event, Gap):
        print_problem(_described(event))
    else:
        channel = event.channel if isinstance(event.channel, str) else repr(event.channel)
        print_value(event.payload, f"{channel}  " if with_channel else "")
    return is_message


def _described(gap: "Gap") -> str:
    if gap.missed is None:
        return "(unknown number of messages missed: the channel has a new leader, or the connection was down)"
    return f"({gap.missed:,} {'message' if gap.missed == 1 else 'messages'} missed)"
