{{- $name := include "flotilla.name" . }}
{{- $running := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- /*
The Jobs ask the cluster which nodes must leave, because a rollback and `helm template` cannot look that up.
IS_SHRINKING only decides whether an upgrade may go on when the cluster does not answer.
*/}}
{{- $env := dict
  "NODE_PREFIX" (printf "%s%s-" (include "flotilla.nodePrefix" .) $name)
  "REPLICAS" (int .Values.replicas)
  "IS_SHRINKING" (gt (int $running) (int .Values.replicas))
}}
{{- $hook := dict "root" . "env" $env "weight" 1 "retries" 2 }}
{{ include "flotilla.hook" (merge (dict "step" "drain" "events" "pre-upgrade,pre-rollback") $hook) }}
---
{{ include "flotilla.hook" (merge (dict "step" "remove" "events" "post-upgrade,post-rollback") $hook) }}
