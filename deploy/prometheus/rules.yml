# Prometheus alerts on the metrics in docs/reference/metrics.md. Check changes with: promtool check rules rules.yml
groups:
  - name: dbgrains
    rules:
      - alert: DbgrainsProcessNotInCluster
        expr: dbgrains_cluster_state{state="running"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has not been part of cluster {{ $labels.cluster }} for a minute"
      - alert: DbgrainsNoMembers  # stopped members export no metrics, so the other rules cannot fire
        expr: absent(dbgrains_cluster_state{state="running"} == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No process is part of any cluster, or Prometheus reaches none"
      - alert: DbgrainsOnlyClients
        expr: max by (cluster, namespace) (sum without (state) (dbgrains_members)) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has clients but no members, so every call fails"
      - alert: DbgrainsDatabaseUnavailable
        expr: dbgrains_database_available == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write to {{ $labels.database }}: see dbgrains doctor"
      - alert: DbgrainsRedisAlmostFull
        expr: max by (cluster, namespace) (dbgrains_database_memory_ratio) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Redis of {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of maxmemory: raise it, or delete data"
      - alert: DbgrainsMemberAlmostFull
        expr: max without (member) (dbgrains_memory_used_bytes / dbgrains_memory_limit_bytes) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory: if its grains grow in number, set idle_timeout_s, or add members"
      - alert: DbgrainsGrainsEvicted
        expr: sum by (cluster, namespace, kind) (increase(dbgrains_activations_evicted_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Full members of {{ $labels.cluster }} evict grains of kind {{ $labels.kind }}: set idle_timeout_s, or add members"
      - alert: DbgrainsWritesFail
        expr: sum without (kind) (increase(dbgrains_state_writes_failed_total{reason="error"}[2m])) > 0
        for: 3m  # longer than the range, so that one failover does not fire it
        labels: {severity: critical}
        annotations:
          summary: "State writes keep failing on {{ $labels.instance }}: see dbgrains doctor"
      - alert: DbgrainsWritesLost
        expr: increase(dbgrains_state_writes_failed_total{reason="lost"}[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Grains of kind {{ $labels.kind }} lost writes: search the log of {{ $labels.instance }} for StateLostError"
      - alert: DbgrainsNoNewGrains
        expr: dbgrains_storage_available == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot activate grains of {{ $labels.cluster }}: check the database"
      - alert: DbgrainsMembersDisagree
        expr: >-
          max by (cluster, namespace) (sum without (state) (dbgrains_members))
          != min by (cluster, namespace) (sum without (state) (dbgrains_members))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Processes of {{ $labels.cluster }} see different numbers of members"
      - alert: DbgrainsMemberUnreachable
        expr: dbgrains_members_unreachable > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} members of {{ $labels.cluster }}"
      - alert: DbgrainsEventLoopSlow
        expr: dbgrains_event_loop_lag_seconds > 0.25
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Event loop lag on {{ $labels.instance }} is {{ $value }} s: blocking code or CPU overload"
      - alert: DbgrainsGrainStuck
        expr: dbgrains_turn_longest_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "A grain on {{ $labels.instance }} has been running one method for {{ $value }} s: see dbgrains top"
      - alert: DbgrainsGrainsDoNotStart
        expr: increase(dbgrains_activations_failed_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Grains of kind {{ $labels.kind }} fail to activate on {{ $labels.instance }}: see its log"
      - alert: DbgrainsLeaseLost
        expr: sum without (kind) (increase(dbgrains_activations_ended_total{reason="lease lost"}[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lost its lease on {{ $value }} grains: it was paused or cut off from Redis"
      - alert: DbgrainsStorageErrors
        expr: sum without (operation) (rate(dbgrains_storage_operations_total{outcome="error"}[5m])) > 0.1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} Redis operations per second are failing on {{ $labels.instance }}"
      - alert: DbgrainsHandshakesRefused
        expr: increase(dbgrains_handshakes_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects peers with a different cluster name, version or settings"
      - alert: DbgrainsJobsFailed
        expr: sum by (cluster, namespace) (dbgrains_jobs_failed) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs of {{ $labels.cluster }} have no attempts left: see dbgrains reminders --failed"
      - alert: DbgrainsJobsWithoutMethod
        expr: sum by (cluster, namespace) (dbgrains_jobs_without_method) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs of {{ $labels.cluster }} name a method that no member has: see dbgrains doctor"
      - alert: DbgrainsJobsOverdue
        expr: sum by (cluster, namespace) (dbgrains_jobs_overdue) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs of {{ $labels.cluster }} are overdue: see dbgrains doctor"
      - alert: DbgrainsCallsShed
        expr: sum by (cluster, namespace) (rate(dbgrains_calls_shed_total[3m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} keeps shedding calls: add members or database capacity"
      - alert: DbgrainsSavesOverdue
        expr: max by (cluster, namespace) (dbgrains_save_overdue_seconds) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "save_later is overdue in {{ $labels.cluster }}: check the database and CPU"
      - alert: DbgrainsBacklogOld
        expr: max by (cluster, namespace) (dbgrains_jobs_backlog_age_seconds) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Due work of {{ $labels.cluster }} has waited for {{ $value | humanizeDuration }}: see dbgrains jobs"
      - alert: DbgrainsWorkflowRunsNeedRepair
        expr: max by (cluster, namespace, workflow, state) (dbgrains_workflow_runs{state=~"blocked|paused|failed"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} {{ $labels.state }} runs of {{ $labels.workflow }}: see dbgrains workflows"
      - alert: DbgrainsWorkflowRunsStuck
        expr: max by (cluster, namespace, workflow, state) (dbgrains_workflow_runs{state=~"failing|unhosted"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} {{ $labels.state }} runs of {{ $labels.workflow }}: see dbgrains workflows"
      - alert: DbgrainsDeadLetters
        expr: increase(dbgrains_topic_dead_lettered_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} topic messages of {{ $labels.cluster }} were dead-lettered: see dbgrains topics --dead-letters"
