"""The rule of `/readyz` and of `gimmal health --in-sync`."""


def risk_of_stopping(status: dict[str, int | str]) -> str:
    """Return why a node must not be stopped now, as the end of a sentence; empty if it may."""
    if not status["has_lease"]:
        return ", but it has no lease: the meta group has no majority"
    lacking, held = status["partitions_under_replicated"], status["partitions_held"]
    return f", {lacking} of its {held} partitions lack an in-sync replica" if lacking else ""
