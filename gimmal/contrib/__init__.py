"""Adapters for frameworks. Each needs the extra of its name, and reaches nodes through the public clients."""
