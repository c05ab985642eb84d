{{- if (.Values.serviceAccount).create }}
{{- $metadata := include "flotilla.metadata" (list . "node" "") | fromYaml }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- set $metadata "name" (include "flotilla.serviceAccount" .) | toYaml | nindent 2 }}
  annotations: {{ .Values.serviceAccount.annotations | default dict | toJson }}
{{- end }}
