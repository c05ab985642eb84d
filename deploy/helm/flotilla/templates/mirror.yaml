{{- /* With agents, this stays the same DaemonSet, so that switching them on or off is a rolling update. */}}
{{- $agent := .Values.agent | default dict }}
{{- if or .Values.mirror.enabled $agent.enabled }}
{{- $mirror := .Values.mirror }}
{{- $endpoint := $mirror.endpoint | default (include "flotilla.serviceUrl" .) }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "flotilla.metadata" (list . "mirror" "-mirror") | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "flotilla.selector" (list . "mirror") | nindent 6 }}
  updateStrategy:
    # The new pod takes over the machine's files while the old one still runs. See files/mirror.sh.
    rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}
  template:
    metadata:
      labels:
        {{- include "flotilla.podLabels" (list . "mirror") | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # The Service's address comes from these variables.
      enableServiceLinks: true
      # Root owns the machine's files, so it needs no capability to change them.
      securityContext:
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") ($mirror.nodeSelector | default dict) | toJson }}
      tolerations: {{ toJson $mirror.tolerations }}
      {{- with $mirror.priorityClassName | default .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- if $agent.enabled }}
      # containerd reaches the agent on loopback, and the nodes and other agents see the machine's address.
      hostNetwork: true
      dnsPolicy: Default
      # The agent finishes running responses for up to 30 s.
      terminationGracePeriodSeconds: 40
      initContainers:
        {{- include "flotilla.agentCacheContainer" . | nindent 8 }}
      {{- end }}
      containers:
        {{- if $agent.enabled }}
        {{- include "flotilla.agentContainer" (list . $endpoint) | nindent 8 }}
        {{- end }}
        - name: mirror
          {{- include "flotilla.container" . | nindent 10 }}
          command: [sh, -c, {{ include "flotilla.literal" (.Files.Get "files/mirror.sh") }}, mirror.sh]
          {{- if $mirror.loginSecret }}
          args: [--authorization-file, /etc/flotilla/login/credentials]
          {{- end }}
          env:
            - name: POD_UID
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            {{- if $agent.enabled }}
            - name: AGENT
              value: http://127.0.0.1:{{ int $agent.port }}
            {{- end }}
            - name: REGISTRIES
              value: {{ uniq ($mirror.registries | default list) | join " " | quote }}
            - name: HOSTS_DIR
              value: {{ quote $mirror.hostsDir }}
            - name: ENDPOINT
              value: {{ quote $endpoint }}
            {{- if not $mirror.endpoint }}
            - name: SERVICE_NAME
              value: {{ include "flotilla.serviceHost" . | quote }}
            - name: SERVICE_ADDRESS
              value: $({{ include "flotilla.name" . | upper | replace "-" "_" }}_SERVICE_HOST)
            {{- end }}
          startupProbe:
            exec:
              command: [sh, -c, test -e /run/flotilla/ready]
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 60
          resources: {{ include "flotilla.mirrorResources" . }}
          volumeMounts:
            # The path is the same as on the machine, because hosts.toml names the CA's file.
            - {name: hosts-dir, mountPath: {{ quote $mirror.hostsDir }}}
            - {name: ca, mountPath: /etc/flotilla/ca, readOnly: true}
            - {name: run, mountPath: /run/flotilla}
            {{- if not $mirror.endpoint }}
            - {name: etc-hosts, mountPath: /machine/hosts}
            {{- end }}
            {{- if $mirror.loginSecret }}
            - {name: login, mountPath: /etc/flotilla/login, readOnly: true}
            {{- end }}
      volumes:
        - name: hosts-dir
          hostPath: {path: {{ quote $mirror.hostsDir }}, type: DirectoryOrCreate}
        {{- include "flotilla.caVolume" (list . false) | nindent 8 }}
        - name: run
          emptyDir: {}
        {{- if $agent.enabled }}
        - name: cache
          hostPath: {path: {{ quote $agent.cacheDir }}, type: DirectoryOrCreate}
        {{- end }}
        {{- if or $agent.enabled (not $mirror.endpoint) }}
        - name: etc-hosts
          hostPath: {path: /etc/hosts, type: File}
        {{- end }}
        {{- with $mirror.loginSecret }}
        - name: login
          secret: {secretName: {{ quote . }}, defaultMode: 0400}
        {{- end }}
{{- end }}
