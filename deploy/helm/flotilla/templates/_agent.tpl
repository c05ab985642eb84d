{{/* The resources of the DaemonSet's containers other than the agent, as JSON. */}}
{{- define "flotilla.mirrorResources" -}}
{{- $default := dict "requests" (dict "cpu" "1m" "memory" "8Mi") "limits" (dict "memory" "128Mi") -}}
{{- .Values.mirror.resources | default $default | toJson -}}
{{- end -}}

{{/* Gives the image's user a folder for the cache. kubelet creates a hostPath for root, and ignores fsGroup there. */}}
{{- define "flotilla.agentCacheContainer" -}}
{{- $container := include "flotilla.container" . | fromYaml -}}
{{- $_ := set $container.securityContext.capabilities "add" (list "CHOWN") -}}
- name: cache
  {{- toYaml $container | nindent 2 }}
  command: [sh, -ec, "mkdir -p /cache/data; chown -h 10001:10001 /cache/data"]
  resources: {{ include "flotilla.mirrorResources" . }}
  volumeMounts:
    - {name: cache, mountPath: /cache}
{{- end -}}

{{/*
Takes (list $ ENDPOINT). During an update the old pod's agent holds the ports and the cache until the new pod is ready.
So this container declares no ports, which would keep the pod from being scheduled, and tries again until it can start.
*/}}
{{- define "flotilla.agentContainer" -}}
{{- $ := first . -}}
{{- $agent := $.Values.agent -}}
{{- $container := include "flotilla.container" $ | fromYaml -}}
{{- $_ := merge $container.securityContext (dict "runAsNonRoot" true "runAsUser" 10001 "runAsGroup" 10001) -}}
- name: agent
  {{- toYaml $container | nindent 2 }}
  command:
    - sh
    - -c
    - |
      case $HOST_IP in *:*) HOST_IP=[$HOST_IP] ;; esac
      set -- "$@" --peer-listen "$HOST_IP:{{ int $agent.peerPort }}" ${ZONE:+--zone "$ZONE"}
      {{- /* Only a certificate of the user's can be from a public CA. cert-manager may fill its Secret late. */}}
      {{ if eq $.Values.tls.mode "secret" }}[ ! -s "$CA" ] || {{ end }}set -- "$@" --ca-file "$CA"
      trap 'kill $!; wait; exit 0' TERM INT
      while true; do
        flotilla agent "$@" &
        wait $!
        sleep 1 &
        wait $!
      done
    - agent
  args:
    - --endpoint={{ last . }}
    - --listen=127.0.0.1:{{ int $agent.port }}
    - --data=/cache/data
    - --cache-size={{ $agent.cacheSize }}
    {{- with $agent.uploadLimit }}
    - --upload-limit={{ . }}
    {{- end }}
  env:
    - name: CA
      value: /etc/flotilla/ca/ca.crt
    - name: HOST_IP
      valueFrom: {fieldRef: {fieldPath: status.hostIP}}
    - name: ZONE
      {{- with dig "node" "zone" "" ($.Values.config | default dict) }}
      value: {{ quote . }}
      {{- else }}
      valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
      {{- end }}
  # The threshold outlasts the 30 s for which a stopping predecessor may keep the cache.
  livenessProbe:
    httpGet: {host: 127.0.0.1, port: {{ int $agent.port }}, path: /healthz}
    timeoutSeconds: 5
    failureThreshold: 6
  resources: {{ toJson $agent.resources }}
  volumeMounts:
    - {name: cache, mountPath: /cache}
    - {name: ca, mountPath: /etc/flotilla/ca, readOnly: true}
    # The agent finds the nodes as containerd does, so it works before the cluster's DNS has been pulled.
    - {name: etc-hosts, mountPath: /etc/hosts, readOnly: true}
{{- end -}}
