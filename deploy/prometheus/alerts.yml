# Each alert has a case in alerts.test.yml; deploy/check runs them.
groups:
  - name: alluvium
    rules:
      - alert: AlluviumDown
        expr: up{job="alluvium"} == 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} does not answer"}
      - alert: AlluviumNoController
        expr: sum(kafka_controller_kafkacontroller_activecontrollercount) != 1
        for: 30s
        labels: {severity: page}
        annotations: {summary: "{{ $value }} brokers decide about the cluster, not one: topics cannot be made or changed"}
      - alert: AlluviumOfflinePartitions
        expr: sum(kafka_controller_kafkacontroller_offlinepartitionscount) > 0
        for: 30s
        labels: {severity: page}
        annotations: {summary: "{{ $value }} partitions have no leader: nobody reads or writes them"}
      - alert: AlluviumTooFewCopies
        expr: sum(kafka_server_replicamanager_underminisrpartitioncount) > 0
        for: 1m
        labels: {severity: page}
        annotations: {summary: "{{ $value }} partitions have fewer copies in sync than min.insync.replicas: acks=all is refused"}
      - alert: AlluviumMissingCopies
        expr: sum(kafka_server_replicamanager_underreplicatedpartitions) > 0
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "{{ $value }} partitions lack a copy that is in sync"}
      - alert: AlluviumBehind
        expr: sum by (node) (alluvium_replication_bytes_behind) > 1e9
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "node {{ $labels.node }} lacks {{ $value | humanize1024 }}B"}
      - alert: AlluviumDiskFull
        expr: alluvium_storage_free_bytes < 1e9
        labels: {severity: page}
        annotations: {summary: "{{ $labels.instance }} may write {{ $value | humanize1024 }}B more"}
      - alert: AlluviumDiskFullSoon
        expr: predict_linear(alluvium_storage_free_bytes[6h], 86400) < 0
        for: 30m
        labels: {severity: ticket}
        annotations: {summary: "the disk of {{ $labels.instance }} is full within a day"}
      - alert: AlluviumSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(alluvium_fsync_seconds_bucket[5m]))) > 0.05
        for: 10m
        labels: {severity: ticket}
        annotations: {summary: "one in a hundred syncs of {{ $labels.instance }} takes {{ $value | humanizeDuration }}"}
      - alert: AlluviumGroupBehind
        expr: sum by (consumergroup) (kafka_consumergroup_lag_sum) > 1e6
        for: 15m
        labels: {severity: ticket}
        annotations: {summary: "group {{ $labels.consumergroup }} has {{ $value }} records to read"}
      - alert: AlluviumRestarts
        expr: changes(process_start_time_seconds{job="alluvium"}[1h]) > 3
        labels: {severity: ticket}
        annotations: {summary: "{{ $labels.instance }} was started {{ $value }} times within an hour"}
      - alert: AlluviumCertificateExpires
        expr: alluvium_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: ticket}
        annotations: {summary: "the certificate of {{ $labels.instance }} for {{ $labels.port }} expires within two weeks"}
