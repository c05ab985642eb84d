apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "flotilla.metadata" (list . "node" "") | nindent 2 }}
data:
  flotilla.toml: |
    {{- range $table, $keys := include "flotilla.config" . | fromJson }}
    [{{ $table }}]
    {{- range $key, $value := $keys }}
    {{- if not (kindIs "invalid" $value) }}
    {{ $key }} = {{ include "flotilla.toml" $value }}
    {{- end }}
    {{- end }}
    {{- end }}
