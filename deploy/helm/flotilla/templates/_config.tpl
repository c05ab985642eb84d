{{/* Writes a value as inline TOML. Helm's toToml would write the whole numbers of a values file as floats. */}}
{{- define "flotilla.toml" -}}
{{- if kindIs "map" . -}}
  {{- $pairs := list -}}
  {{- range $key, $value := . -}}
    {{- if not (kindIs "invalid" $value) -}}
      {{- $pairs = append $pairs (printf "%s = %s" (toJson $key) (include "flotilla.toml" $value)) -}}
    {{- end -}}
  {{- end -}}
  {{- printf "{ %s }" (join ", " $pairs) -}}
{{- else if kindIs "slice" . -}}
  {{- $items := list -}}
  {{- range . }}{{ $items = append $items (include "flotilla.toml" .) }}{{ end -}}
  {{- printf "[%s]" (join ", " $items) -}}
{{- else -}}
  {{- toJson . -}}
{{- end -}}
{{- end -}}

{{/* The files that the bucket and the backups take from the user's Secrets, as a JSON list. */}}
{{- define "flotilla.secretFiles" -}}
{{- $files := list -}}
{{- range list (list "bucket" "credentials") (list "backup" "credentials") (list "backup" "passphrase") -}}
  {{- $file := dict "table" (first .) "key" (last .) "volume" (join "-" .) -}}
  {{- $_ := set $file "folder" (print "/etc/flotilla/" $file.volume) -}}
  {{- with get (get $.Values $file.table | default dict) (print $file.key "Secret") -}}
    {{- $files = append $files (set $file "secret" .) -}}
  {{- end -}}
{{- end -}}
{{- toJson $files -}}
{{- end -}}

{{/* The configuration that all nodes share, as JSON. The StatefulSet's variables add what differs between pods. */}}
{{- define "flotilla.config" -}}
{{- $values := .Values -}}
{{- $given := $values.config | default dict -}}

{{- $join := $values.region.join | default list -}}
{{- $cluster := dict "bootstrap_secret_file" "/etc/flotilla/keys/bootstrap-secret" -}}
{{- $_ := set $cluster "join" (append $join (printf "%s:5100" (include "flotilla.headlessHost" .))) -}}
{{- if not $values.region.join -}}
  {{- $seeds := list -}}
  {{- range until (min 3 $values.replicas | int) -}}
    {{- $pod := printf "%s-%d" (include "flotilla.name" $) . -}}
    {{- $seeds = append $seeds (printf "%s.%s:5100" $pod (include "flotilla.podDomain" $)) -}}
  {{- end -}}
  {{- $_ := set $cluster "seeds" $seeds -}}
  {{- $_ := set $cluster "root_credentials_file" "/etc/flotilla/keys/credentials" -}}
{{- end -}}

{{- $rules := include "flotilla.rules" . | fromJson | keys | sortAlpha -}}
{{- $anonymous := dict "pull" false -}}
{{- if and $values.anonymousPull.enabled $rules -}}
  {{- $private := list
    "127.0.0.0/8" "::1/128" "10.0.0.0/8" "172.16.0.0/12" "192.168.0.0/16" "100.64.0.0/10" "fc00::/7"
  -}}
  {{- $anonymous = dict "pull" true "rules" $rules "networks" ($values.anonymousPull.networks | default $private) -}}
{{- end -}}

{{- $tls := dict "cert_file" "/etc/flotilla/tls/tls.crt" "key_file" "/etc/flotilla/tls/tls.key" -}}
{{- $config := dict
  "node" (dict "region" $values.region.name "dr" $values.region.dr)
  "cluster" $cluster
  "peer" (dict "listen" (list "0.0.0.0:5100"))
  "http" (dict "listen" (list "0.0.0.0:5000") "tls" $tls "allowed_hosts" (include "flotilla.hosts" . | fromJsonArray))
  "mirror" (dict "listen" (list "0.0.0.0:5001"))
  "admin" (dict "listen" (list "0.0.0.0:9100"))
  "access" (dict "anonymous" $anonymous)
-}}

{{- $bucket := $values.bucket | default dict -}}
{{- $backup := $values.backup | default dict -}}
{{- $storage := dict
  "bucket" (dict "url" $bucket.url "endpoint" $bucket.endpoint "region" $bucket.region)
  "backup" (dict "to" $backup.to "endpoint" $backup.endpoint "region" $backup.region)
-}}
{{- if or $backup.to (dig "backup" "to" "" $given) -}}
  {{- $_ := merge $storage.backup (dict "every_seconds" $backup.everySeconds "keep" $backup.keep) -}}
{{- end -}}
{{- range $file := include "flotilla.secretFiles" . | fromJsonArray -}}
  {{- $_ := set (get $storage $file.table) (print $file.key "_file") (print $file.folder "/" $file.key) -}}
{{- end -}}
{{- range $table, $keys := $storage -}}
  {{- range $key, $value := $keys }}{{ if not $value }}{{ $_ := unset $keys $key }}{{ end }}{{ end -}}
  {{- if $keys }}{{ $_ := set $config $table $keys }}{{ end -}}
{{- end -}}
{{- mergeOverwrite $config (deepCopy $given) | toJson -}}
{{- end -}}

{{/*
The configuration in two parts, as JSON. Running nodes take `live` from the ConfigMap, and a change of `rolling`
replaces the pods. Neither has the keys that only an empty node needs.
*/}}
{{- define "flotilla.configParts" -}}
{{- $config := include "flotilla.config" . | fromJson -}}
{{- $_ := set $config "cluster" (pick $config.cluster "bootstrap_secret_file") -}}
{{- $live := dict -}}
{{- range $key := list
  "access.anonymous.misses_per_minute" "access.oidc" "backup" "limits" "rules.allowed_upstreams" "upstream.hosts"
-}}
  {{- $path := splitList "." $key -}}
  {{- $table := $config -}}
  {{- range initial $path }}{{ $table = get $table . | default dict }}{{ end -}}
  {{- $value := index $table (last $path) -}}
  {{- if not (kindIs "invalid" $value) }}{{ $_ := set $live $key $value }}{{ end -}}
  {{- $_ := unset $table (last $path) -}}
{{- end -}}
{{- range $name, $table := $config }}{{ if not $table }}{{ $_ := unset $config $name }}{{ end }}{{ end -}}
{{- dict "live" $live "rolling" $config | toJson -}}
{{- end -}}
