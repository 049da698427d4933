{{- $seeds := list }}
{{- range until (int .Values.statefulset.replicas) }}
{{- $seeds = append $seeds (printf "%s-%d.%s-nodes:9093" $.Release.Name . $.Release.Name) }}
{{- end -}}
# The seeds depend on the size. They are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-seeds
  labels: {{ include "labels" . }}
data:
  seeds: {{ join "," $seeds }}
