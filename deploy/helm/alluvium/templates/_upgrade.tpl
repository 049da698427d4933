{{- /* Pods of chart or image 0.1.0 stop without waiting for each other. The rollout begins with the last, so the others must be ready. */ -}}
{{- define "alluvium.checkUpgrade" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $template := dig "spec" "template" dict $live | toJson }}
{{- $image := printf "%s:%s" .Values.image.repository .Values.image.tag | toJson }}
{{- if and $live (not (and (contains $image $template) (regexMatch `SHUTDOWN_MAX_WAIT_MS","value":"[1-9]` $template))) }}
{{- range until (sub .Values.statefulset.replicas 1 | min $live.spec.replicas | int) }}
{{- $pod := printf "%s-%d" $.Release.Name . }}
{{- $ready := false }}
{{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list }}
{{- $ready = or $ready (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if not $ready }}
{{- fail (printf "pod %s is not ready, and this upgrade would stop another. Repair it first, or set rollout.checkReady=false" $pod) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
