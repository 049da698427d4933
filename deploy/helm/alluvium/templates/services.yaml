# Per-pod DNS names for peers and clients. Includes unready pods, which must reach each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{ include "labels" . }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "labels" . }}
  ports:
    - {name: kafka, port: 9092}
    - {name: peers, port: 9093}
    - {name: admin, port: 9644}
---
# The bootstrap address for clients: {{ .Release.Name }}:9092.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "labels" . }}
spec:
  selector: {{ include "labels" . }}
  ports:
    - {name: kafka, port: 9092}
    {{- if (.Values.http).enabled }}
    - {name: http, port: 8082}
  # A REST Proxy consumer instance exists on only one node.
  sessionAffinity: ClientIP
    {{- end }}
