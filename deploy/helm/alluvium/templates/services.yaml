{{- $protocols := include "alluvium.protocols" . | fromYaml -}}
# Per-pod DNS names for peers and clients. Includes unready pods, which must reach each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{ include "labels" . }}
  {{- with (.Values.service).headlessAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "labels" . }}
  ports:
    - {name: kafka, port: 9092}
    - {name: peers, port: 9093}
    - {name: admin, port: 9644}
    {{- range $name, $_ := $protocols }}
    - {name: {{ $name }}, port: {{ .port }}}
    {{- end }}
---
# The bootstrap address for clients: {{ .Release.Name }}:9092.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "labels" . }}
  {{- with (.Values.service).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  selector: {{ include "labels" . }}
  ports:
    - {name: kafka, port: 9092}
    {{- range $name, $_ := $protocols }}
    - {name: {{ $name }}, port: {{ .port }}}
    {{- end }}
  {{- if $protocols.http }}
  # A REST Proxy consumer instance exists on only one node.
  sessionAffinity: ClientIP
  {{- end }}
