# Allows the voluntary eviction of one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "labels" . }}
{{- if dig "networkPolicy" "enabled" true .Values.AsMap }}
{{- $protocols := include "alluvium.protocols" . | fromYaml }}
---
# Restricts the peer port, which has no authentication by default.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
spec:
  podSelector:
    matchLabels: {{ include "labels" . }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9092}, {port: 9644}{{ if .Values.external.enabled }}, {port: 9094}{{ end }}{{ range $protocols }}, {port: {{ .port }}}{{ end }}]
    - ports: [{port: 9093}]
      from:
        - podSelector:
            matchLabels: {{ include "labels" . }}
{{- end }}
