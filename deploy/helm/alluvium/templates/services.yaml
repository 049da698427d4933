# Where the nodes find each other, and clients each node: also before a node is ready, or none ever would be.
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
# Where clients begin: {{ .Release.Name }}:9092.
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
  # a consumer of REST Proxy lives on one node
  sessionAffinity: ClientIP
    {{- end }}
