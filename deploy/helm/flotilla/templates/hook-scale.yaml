{{- $name := include "flotilla.name" . }}
{{- $running := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- /*
The Jobs ask the cluster which nodes must leave, because a rollback and `helm template` cannot look that up.
IS_SHRINKING only decides whether an upgrade may go on when the cluster does not answer.
*/}}
{{- $env := include "flotilla.nodesEnv" . | fromJson }}
{{- $_ := set $env "IS_SHRINKING" (gt (int $running) (int .Values.replicas)) }}
{{- $hook := dict "root" . "weight" 1 "retries" 2 }}
{{- $live := "" }}
{{- range $key, $value := (include "flotilla.configParts" . | fromJson).live }}
  {{- $live = printf "%s%s = %s\n" $live $key (include "flotilla.toml" $value) }}
{{- end }}
{{- $drainEnv := set (deepCopy $env) "LIVE_CONFIG" $live }}
{{ include "flotilla.hook" (merge (dict "step" "drain" "events" "pre-upgrade,pre-rollback" "env" $drainEnv) $hook) }}
---
{{- if not (include "flotilla.isHelm" .) }}{{ $_ := set $env "STATEFUL_SET" $name }}{{ end }}
{{- $remove := dict "step" "remove" "events" "post-upgrade,post-rollback" "env" $env "usesApi" true }}
{{ include "flotilla.hook" (merge $remove $hook) }}
