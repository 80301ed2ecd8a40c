"""Calculates when something happens next: a retry, or a scheduled message. Nothing here reads a clock."""
