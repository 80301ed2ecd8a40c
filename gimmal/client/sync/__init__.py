"""The public classes for threads. They mirror `gimmal.client.aio`."""
