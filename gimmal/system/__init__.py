"""What nodes and clients need from the operating system: memory, addresses, ports, processes and signals.

`calls` has everything that differs between Linux and macOS.
"""
