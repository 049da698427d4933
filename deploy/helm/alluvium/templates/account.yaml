{{- $account := .Values.serviceAccount | default dict }}
{{- if or $account.create (and (.Values.rackAwareness).enabled (not $account.name)) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "alluvium.serviceAccountName" . | toJson }}
  labels: {{ include "labels" . }}
  {{- with $account.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
{{- else if $account.annotations }}
{{- fail "serviceAccount.annotations requires serviceAccount.create: the chart does not change an existing account" }}
{{- end }}
