{{- if (.Values.rackAwareness).enabled }}
{{- $role := printf "alluvium:%s:%s" .Release.Namespace .Release.Name }}
# Lets the init container read the labels of its Kubernetes node. The broker's container gets no token.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{ include "labels" . }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{ include "labels" . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ toJson $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "alluvium.serviceAccountName" . | toJson }}, namespace: {{ toJson .Release.Namespace }}}
{{- end }}
