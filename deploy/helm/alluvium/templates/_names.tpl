{{- /* Selectors are immutable, so this must remain the single label that existing installations use. */ -}}
{{- define "labels" -}}
{app.kubernetes.io/name: {{ .Release.Name }}}
{{- end }}
