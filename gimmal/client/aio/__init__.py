"""The client's public API for asyncio: `AsyncClient`, with its queues, locks, transactions and subscriptions."""
