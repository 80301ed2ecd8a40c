"""Calculates when something happens next: a retry, a timeout, or a scheduled message. Nothing here reads a clock."""
