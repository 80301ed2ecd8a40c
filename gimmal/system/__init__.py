"""What nodes and clients need from the operating system: memory, addresses, ports, processes and signals.

No other package asks on which system it runs. `calls` has what differs between Linux and macOS. `posix` says what does
not run on Windows, and `waiting`, `readers`, `children`, `signals` and `files` let the rest run there.
"""
