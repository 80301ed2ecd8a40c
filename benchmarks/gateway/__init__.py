"""Job queues for Redis through the gateway, beside Redis."""
