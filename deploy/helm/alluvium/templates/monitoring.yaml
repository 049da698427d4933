{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "labels" . | fromYaml | merge (deepCopy .Values.monitoring.labels) | toJson }}
spec:
  selector:
    matchLabels: {{ include "labels" . }}
  endpoints:
    - port: admin
      # The labels that the alerts and the dashboard expect.
      relabelings:
        - {targetLabel: job, replacement: alluvium{{ if .Values.monitoring.jobPerRelease }}/{{ .Release.Namespace }}/{{ .Release.Name }}{{ end }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- with .Values.monitoring.rules }}
{{- $rules := fromYaml . }}
{{- if not $rules.groups }}
{{- fail "monitoring.rules: expected a file of Prometheus rules, as with --set-file monitoring.rules=deploy/prometheus/alerts.yml" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $.Release.Name }}
  labels: {{ include "labels" $ | fromYaml | merge (deepCopy $.Values.monitoring.labels) | toJson }}
spec: {{ toJson $rules }}
{{- end }}
