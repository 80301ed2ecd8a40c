"""`gimmal bench`: puts load on a cluster through the public client, and checks the data while it measures.

A *caller* makes one call at a time, on keys, a queue or a channel that nobody else uses. So it knows what each reply
may be, and needs no history to check it.

    plan        the options of a run
    workloads   the callers
    checkers    decide whether a reply is possible; `verdict` sums up their findings
    process     runs callers, and measures them in `samples`; `load` starts and controls these processes
    timeline    relates the samples to the changes of the cluster; `report` puts it into words
    run         one run, from the connection to the verdict
"""
