"""Counts and sizes as an operator reads them."""


def counted(number: int, noun: str) -> str:
    """Return a number with its noun: `1 replica`, `1,024 replicas`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def shown_bytes(size_bytes: int) -> str:
    """Return a size with its unit, such as 1.5 MiB."""
    size = float(size_bytes)
    for unit in ("B", "KiB", "MiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} GiB"
