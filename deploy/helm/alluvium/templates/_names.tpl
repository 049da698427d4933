{{- /* Selectors are immutable, so this must remain the single label that existing installations use. */ -}}
{{- define "labels" -}}
{app.kubernetes.io/name: {{ .Release.Name }}}
{{- end }}

{{- /* The pods' service account; empty for the namespace's default. */ -}}
{{- define "alluvium.serviceAccountName" -}}
{{- if (.Values.serviceAccount).name }}
{{- .Values.serviceAccount.name }}
{{- else if or (.Values.serviceAccount).create (.Values.rackAwareness).enabled }}
{{- .Release.Name }}
{{- end }}
{{- end }}
