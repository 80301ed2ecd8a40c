"""The exception that checkers raise."""

RECOVERY = "recovery"
"""The check that the cluster recovers after all faults. Its violation is a loss of liveness, not of data."""


class Violation(Exception):
    """A checked property does not hold. `check` is the name of the property; `text` describes the violation.

    It blocks a release, unless its simulator knows better: `tests/sim/cluster/checks/severity.py`.
    """

    def __init__(self, check: str, text: str) -> None:
        super().__init__(f"{check}: {text}")
        self.check = check
        self.text = text
        self.is_blocking = True


def require(holds: bool, check: str, text: str) -> None:
    """Raise a violation unless `holds`. Not for hot paths: `text` is built in any case."""
    if not holds:
        raise Violation(check, text)
