"""Channels on their leader. Nothing is logged. No I/O."""
