{{- if and .Values.external.enabled .Values.external.nodePort }}
# Each host passes the port to its own broker, which advertises the host's address.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-external
  labels: {{ include "labels" . }}
  annotations: {{ .Values.external.annotations | default dict | toJson }}
spec:
  type: NodePort
  externalTrafficPolicy: Local
  publishNotReadyAddresses: true
  selector: {{ include "labels" . }}
  ports:
    - {name: external, port: 9094, nodePort: {{ int .Values.external.nodePort }}}
{{- else if .Values.external.enabled }}
{{- if .Values.external.bootstrap }}
# One address for Kafka clients to start from. It leads to any ready broker.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-external
  labels: {{ include "labels" . }}
  {{- $host := dict "external-dns.alpha.kubernetes.io/hostname" (printf "%s.%s" .Release.Name .Values.external.domain) }}
  annotations: {{ merge $host (.Values.external.annotations | default dict) | toJson }}
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: {{ toJson .Values.external.sourceRanges }}
  selector: {{ include "labels" . }}
  ports:
    - {name: external, port: 9094}
{{- end }}
{{- $protocols := include "alluvium.protocols" . | fromYaml }}
{{- range until (int .Values.statefulset.replicas) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ . }}-external
  labels: {{ include "labels" $ }}
  {{- $host := dict "external-dns.alpha.kubernetes.io/hostname" (printf "%s-%d.%s" $.Release.Name . $.Values.external.domain) }}
  annotations: {{ merge $host ($.Values.external.annotations | default dict) | toJson }}
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: {{ toJson $.Values.external.sourceRanges }}
  # A broker also leads partitions while it catches up on others, or waits to stop.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ . }}}
  ports:
    - {name: external, port: 9094}
    {{- range $.Values.external.protocols }}
    - {name: {{ . }}, port: {{ (get $protocols . | required (printf "external.protocols: %s is not enabled" .)).port }}}
    {{- end }}
{{- end }}
{{- end }}
