"""The leader's side of transactions: completes two-phase commits, and delays the operations that meet their locks."""
