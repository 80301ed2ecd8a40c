"""The suite about keys: gimmal beside Redis with redis-py and valkey-glide, and beside bare transports."""
