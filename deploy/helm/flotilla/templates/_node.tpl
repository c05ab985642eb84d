{{/* The variables of a node's containers. */}}
{{- define "flotilla.nodeEnv" -}}
{{- $config := include "flotilla.config" . | fromJson -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: POD_IP
  valueFrom: {fieldRef: {fieldPath: status.podIP}}
- name: FLOTILLA_CONFIG
  value: /etc/flotilla/config/flotilla.toml
# The node makes its folder private, which it cannot do to the volume's root.
- name: FLOTILLA_NODE_DATA_DIR
  value: /var/lib/flotilla/data
- name: FLOTILLA_NODE_NAME
  value: {{ include "flotilla.nodePrefix" . }}$(POD_NAME)
{{- if not $config.node.zone }}
# Kubernetes 1.35 copies this label from the machine. Without it the node has the default zone.
- name: FLOTILLA_NODE_ZONE
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
{{- end }}
{{- /*
The address comes first because DNS caches return a replaced pod's old one for 30 s, during which the leader
could not reach it. The name serves when all pods have moved. With a domain or listener of the user's
choice, the address may be unreachable or IPv6.
*/}}
{{- $hasIp := not (or .Values.region.peerDomain (dig "peer" "listen" "" (.Values.config | default dict))) }}
- name: FLOTILLA_PEER_ADVERTISE
  value: {{ if $hasIp }}$(POD_IP):5100,{{ end }}$(POD_NAME).{{ include "flotilla.podDomain" . }}:5100
{{- if not $config.http.advertise }}
- name: FLOTILLA_HTTP_ADVERTISE
  value: https://$(POD_NAME).{{ include "flotilla.podDomain" . }}:5000
{{- end }}
{{- with .Values.extraEnv }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end -}}

{{- define "flotilla.nodeMounts" -}}
- {name: data, mountPath: /var/lib/flotilla}
- {name: config, mountPath: /etc/flotilla/config, readOnly: true}
- {name: keys, mountPath: /etc/flotilla/keys, readOnly: true}
- {name: tls, mountPath: /etc/flotilla/tls, readOnly: true}
- {name: memory, mountPath: /dev/shm}
{{- range include "flotilla.secretFiles" . | fromJsonArray }}
- {name: {{ .volume }}, mountPath: {{ .folder }}, readOnly: true}
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end -}}

{{/* The container that restores a backup before the first pod's node starts. The other nodes then join that one. */}}
{{- define "flotilla.restoreContainer" -}}
{{- $config := include "flotilla.config" . | fromJson -}}
{{- $access := merge dict ($config.backup | default dict) ($config.bucket | default dict) -}}
{{- $sse := ternary $access $config.backup (empty ($config.backup).sse) -}}
- name: restore
  {{- include "flotilla.container" . | nindent 2 }}
  command: [sh, -c, {{ include "flotilla.literal" (.Files.Get "files/restore.sh") }}, restore.sh]
  args:
    - {{ include "flotilla.literal" (print "--from=" .Values.restore.from) }}
    {{- with .Values.restore.at }}
    - --at={{ kindIs "string" . | ternary . (int64 .) }}
    {{- end }}
    - {{ print "--passphrase-file=" $access.passphrase_file | quote }}
    - {{ print "--credentials=" $config.cluster.root_credentials_file | quote }}
    - --region={{ .Values.region.name }}
  env:
    {{- /* `flotilla restore` reads no configuration file. */}}
    {{- range $name, $value := dict
      "FLOTILLA_BUCKET_ENDPOINT" $access.endpoint
      "FLOTILLA_BUCKET_REGION" $access.region
      "FLOTILLA_BUCKET_CREDENTIALS_FILE" $access.credentials_file
      "FLOTILLA_BUCKET_SSE" $sse.sse
      "FLOTILLA_BUCKET_SSE_KMS_KEY_ID" $sse.sse_kms_key_id
      "FLOTILLA_AWS_CREDENTIALS_FILE" ($config.aws).credentials_file
      "FLOTILLA_AWS_PROFILE" ($config.aws).profile
      "FLOTILLA_AWS_INSTANCE_ROLE" ($config.aws).instance_role
      "FLOTILLA_UPSTREAM_CA_FILE" ($config.upstream).ca_file
      "FLOTILLA_UPSTREAM_HTTPS_PROXY" ($config.upstream).https_proxy
      "FLOTILLA_UPSTREAM_HTTP_PROXY" ($config.upstream).http_proxy
      "FLOTILLA_UPSTREAM_NO_PROXY" (join "," (($config.upstream).no_proxy | default list))
      "FLOTILLA_NODE_ZONE" $config.node.zone
    }}
    {{- with $value }}
    - {name: {{ $name }}, value: {{ quote . }}}
    {{- end }}
    {{- end }}
    {{- include "flotilla.nodeEnv" . | nindent 4 }}
  resources: {{ toJson .Values.resources }}
  volumeMounts:
    {{- include "flotilla.nodeMounts" . | nindent 4 }}
{{- end -}}
