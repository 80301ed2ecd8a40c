"""The `gimmal` subcommands that inspect and administer a cluster, such as `status`, `drain` and `recover`."""
