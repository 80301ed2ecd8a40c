"""The client's blocking public API, for threads. It mirrors `gimmal.client.aio`, from which a part is generated."""
