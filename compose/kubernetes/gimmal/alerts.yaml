# Alert rules for gimmal: docs/how-to/monitoring.md.
#
# Scrape each cluster as one job whose name begins with "gimmal", every 15 s or more often.
#
# A node that is down exports nothing, and without a majority the cluster table does not change. So the first rules depend
# only on `up` and on leases. They fire when a series is missing, and need no node to report the fault.
groups:
  - name: gimmal
    interval: 5s
    rules:
      # By cluster id, so that a node that has formed a cluster of its own does not hide the outage.
      - alert: GimmalNoMajority
        expr: >-
          count by (job, cluster_id) (gimmal_node_info{cluster_id!=""})
          unless on (job, cluster_id) (gimmal_node_info and on (job, instance) gimmal_has_lease == 1)
        for: 20s
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} has a lease: the meta group has no majority."
          description: "Run gimmal status, and start the missing voters. If they cannot return, see docs/how-to/recovery.md."

      - alert: GimmalClusterDown
        expr: count by (job) (up{job=~"gimmal.*"}) unless on (job) gimmal_node_info{cluster_id!=""}
        for: 20s
        labels: {severity: critical}
        annotations:
          summary: "No member of the cluster {{ $labels.job }} replies."
          description: "Start the nodes. If they do not form their cluster again, see docs/how-to/recovery.md."

      - alert: GimmalNotScraped
        expr: absent(up{job=~"gimmal.*"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no target in a job whose name begins with gimmal."
          description: "Check that the nodes exist, and the name and the service discovery of the job."

      - alert: GimmalSeveralClusters
        expr: count by (job) (count by (job, cluster_id) (gimmal_node_info{cluster_id!=""})) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The nodes of {{ $labels.job }} belong to {{ $value }} clusters."
          description: "Run gimmal status with all nodes as seeds, and see docs/how-to/recovery.md."

      - alert: GimmalPartitionsLost
        expr: max by (job) (gimmal_partitions_lost) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.job }} have lost all complete replicas."
          description: "Run gimmal recover."

      - alert: GimmalReplicasDiverged
        expr: gimmal_replicas_diverged > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} have confirmed writes that their leaders lack."
          description: "Stop the clients, keep all data directories, and see docs/how-to/recovery.md."

      - alert: GimmalPartitionsWithoutLeader
        expr: max by (job) (gimmal_partitions_without_leader) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.job }} have no leader."
          description: "Run gimmal status: it names the nodes that they wait for."

      - alert: GimmalWritesRefused
        expr: increase(gimmal_refusals_total{reason=~"out_of_memory|out_of_disk"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: {{ $labels.reason }}."
          description: "Run gimmal status. Free disk space, or see docs/how-to/memory.md."

      - alert: GimmalFilesMissing
        expr: gimmal_files_missing == 1
        labels: {severity: critical}
        annotations:
          summary: "Files were deleted from the data directory of {{ $labels.instance }}."
          description: "Do not stop the node: its memory may be the last copy. Create the file rewrite in its data directory. See docs/how-to/recovery.md."

      - alert: GimmalSlowNode
        expr: gimmal_node_latency_seconds and on (job, instance) gimmal_slow == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is slow or keeps dropping out. It needs {{ $value | humanizeDuration }} for a write."
          description: "Writes have one replica less. Run gimmal status for the figures of the others, and check its disk, CPU and network."

      - alert: GimmalTransactionsBlocked
        expr: gimmal_transactions_oldest_seconds > 30
        labels: {severity: critical}
        annotations:
          summary: "A transaction has locked keys on {{ $labels.instance }} for {{ $value }} s."
          description: "Run gimmal status: the partition that decides it has no leader, or accepts no writes."

      - alert: GimmalNodeDown
        expr: up{job=~"gimmal.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not reply."
          description: "Start the node, or run gimmal forget and remove the target."

      - alert: GimmalNodeNotServing
        expr: gimmal_serving == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, and does not serve."
          description: "Run gimmal health for the node: it prints the reason."

      - alert: GimmalNodeRestarting
        expr: resets(gimmal_uptime_seconds[15m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 15 minutes."
          description: "Read its log, and check the memory limit of its container."

      - alert: GimmalPartitionsUnderReplicated
        expr: max by (job) (gimmal_partitions_under_replicated) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Partitions of {{ $labels.job }} lack an in-sync replica."
          description: "Run gimmal doctor before you stop a node."

      - alert: GimmalVotersLacking
        expr: max by (job) (gimmal_voters_lacking) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} voters of {{ $labels.job }} do not have the log of the meta group."
          description: "Run gimmal doctor before you stop a node."

      # The delay covers the moves after a zone has returned, and the wait of a zone that has flapped. A zone that
      # stays down leaves the cluster table before this alert fires: GimmalNodeDown reports it.
      - alert: GimmalZonesAtRisk
        expr: max by (job) (gimmal_zones_at_risk) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one zone or host would stop writes in {{ $labels.job }}. {{ $value }} of them must not fail."
          description: "Run gimmal doctor: it names them. Give all nodes of a host the same zone, and start the zones that are down."

      # A full cache is normal, so only the data that cannot be evicted counts. New messages are refused from 90 % on.
      - alert: GimmalMemoryNearlyFull
        expr: gimmal_memory_kept_percent >= 75
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "Queues and kept keys take {{ $value }} % of the memory limit of {{ $labels.instance }}."
          description: "Run gimmal status, and see docs/how-to/memory.md: start workers, mark keys as cache, or raise the limit."

      # The process can be much larger than the data that max_memory counts. Backups begin to fail at about 90 %.
      - alert: GimmalProcessNearMemoryLimit
        expr: process_resident_memory_bytes / gimmal_process_limit_bytes >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The process of {{ $labels.instance }} takes {{ $value | humanizePercentage }} of the memory that it may use."
          description: >-
            Give each node three times its max_memory, or lower max_memory, and restart the nodes one at a time.
            See docs/how-to/memory.md#watch-the-process.

      # A rewrite of the log needs room for a second copy.
      - alert: GimmalDiskNearlyFull
        expr: gimmal_disk_free_bytes < gimmal_disk_bytes + 512 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space."
          description: "Enlarge the disk, delete data, or add nodes."

      - alert: GimmalConnectionsNearLimit
        expr: gimmal_connections > 0.9 * gimmal_connections_limit
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} connections, over 90 % of its limit."
          description: "Share clients between threads, or raise connections_max."

      # A shard moves between nodes, so both rules leave out the instance. The earlier value is the highest of five
      # minutes, because no node reports a shard during its failover. A group without an earlier value is new.
      - alert: GimmalNewDeadLetters
        expr: |
          sum by (job, queue, group) (
            max by (job, queue, group, shard) (gimmal_queue_dead_letters > 0)
            unless
            max by (job, queue, group, shard) (gimmal_queue_dead_letters)
              <= max by (job, queue, group, shard) (max_over_time(gimmal_queue_dead_letters[5m] offset 15m))
          )
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} of queue {{ $labels.queue }} has new dead letters."
          description: "Run gimmal queue dead-letters, remove the cause, and run gimmal queue redrive."

      # Old messages are normal in a paused queue, and in the unused default group of a log.
      - alert: GimmalOldMessages
        expr: |
          max by (job, queue, group) (gimmal_queue_oldest_age_seconds) > 900
          unless on (job, queue) gimmal_queue_paused == 1
          unless on (job, queue, group) (
            sum by (job, queue, group) (gimmal_queue_completed_total{group="default"}) == 0
            and on (job, queue) gimmal_queue_log_only == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A message of queue {{ $labels.queue }} has waited {{ $value | humanizeDuration }} for group {{ $labels.group }}."
          description: "Run gimmal queue peek, and check that the workers run and keep up."

      # A job is not counted as retrying while an attempt runs, so the rule looks back over such gaps.
      # Attempts must go on, or further jobs fail: one failure with a long backoff is no reason for an alert.
      - alert: GimmalJobsKeepFailing
        expr: |
          max by (job, queue, group) (max_over_time(gimmal_queue_retrying[2m])) > 0
          and on (job, queue, group) (
            increase(gimmal_queue_redelivered_total[10m]) > 0 or delta(gimmal_queue_retrying[10m]) > 0
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Jobs of queue {{ $labels.queue }} keep failing in group {{ $labels.group }}."
          description: "Run gimmal dashboard, or gimmal queue peek --status delayed, and read their errors."

      - alert: GimmalUnreadDefaultGroup
        expr: |
          sum by (job, queue) (gimmal_queue_pending{group="default"}) > 0
          and max by (job, queue) (gimmal_queue_consumers{group="default"}) == 0
          and sum by (job, queue) (gimmal_queue_completed_total{group="default"}) == 0
          and sum by (job, queue) (gimmal_queue_completed_total{group!="default"}) > 0
          unless on (job, queue) gimmal_queue_log_only == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Nobody consumes the group default of queue {{ $labels.queue }}, which keeps {{ $value }} messages."
          description: "Start its worker. If it has none, run gimmal queue delete-group {{ $labels.queue }} default."

      # The delay covers a deployment, and the time until a busy worker asks a new leader for jobs.
      - alert: GimmalNoConsumers
        expr: |
          sum by (job, queue, group) (gimmal_queue_pending) > 0
          and max by (job, queue, group) (gimmal_queue_consumers) == 0
          unless on (job, queue) gimmal_queue_paused == 1
          unless on (job, queue, group) (
            sum by (job, queue, group) (gimmal_queue_completed_total{group="default"}) == 0
            and on (job, queue) gimmal_queue_log_only == 1
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs wait in queue {{ $labels.queue }}, and group {{ $labels.group }} has no consumer."
          description: "Start a worker for this queue, or read the log of the one that should run."
