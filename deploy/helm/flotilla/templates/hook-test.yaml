{{- /* kubectl would start this pod at once, so only Helm gets it. */}}
{{- if include "flotilla.isHelm" . }}
{{- $metadata := include "flotilla.metadata" (list . "hook" "-test") | fromYaml }}
{{- $_ := merge $metadata.labels (include "flotilla.podLabels" (list . "hook") | fromYaml) }}
apiVersion: v1
kind: Pod
metadata:
  {{- toYaml $metadata | nindent 2 }}
  annotations:
    helm.sh/hook: test
spec:
  activeDeadlineSeconds: 120
  {{- $env := include "flotilla.nodesEnv" . | fromJson }}
  {{- include "flotilla.hookPod" (dict "root" . "step" "test" "events" "test" "env" $env) | nindent 2 }}
{{- end }}
