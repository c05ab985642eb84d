{{- $name := include "flotilla.name" . }}
{{- $config := include "flotilla.config" . | fromJson }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "flotilla.metadata" (list . "node" "") | nindent 2 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-headless
  # The cluster is created only once all seeds run. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "flotilla.selector" (list . "node") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "flotilla.selector" (list . "node") | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- /* [cluster] matters only to an empty node, so a change of the seeds restarts no pod. */}}
        checksum/config: {{ omit $config "cluster" | toJson | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # The variables of a Service named flotilla would look like configuration keys.
      enableServiceLinks: false
      # The node needs the delay and the timeout of its drain, and up to 10 s for other nodes.
      {{- $drain := addf (dig "drain_delay_seconds" 5 $config.http) (dig "drain_timeout_seconds" 30 $config.http) }}
      terminationGracePeriodSeconds: {{ add $drain 25 }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      affinity: {{ toJson .Values.affinity }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      topologySpreadConstraints:
        {{- with .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "flotilla.selector" (list $ "node") | nindent 14 }}
        {{- end }}
        {{- end }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" . | nindent 10 }}
          args: [serve]
          env:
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
            {{- $hasIp := not (or .Values.region.peerDomain (dig "peer" "listen" "" .Values.config)) }}
            - name: FLOTILLA_PEER_ADVERTISE
              value: {{ if $hasIp }}$(POD_IP):5100,{{ end }}$(POD_NAME).{{ include "flotilla.podDomain" . }}:5100
            {{- if not $config.http.advertise }}
            - name: FLOTILLA_HTTP_ADVERTISE
              value: https://$(POD_NAME).{{ include "flotilla.podDomain" . }}:5000
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: https, containerPort: 5000}
            - {name: https-mirror, containerPort: 5001}
            - {name: peer, containerPort: 5100, protocol: UDP}
            - {name: admin, containerPort: 9100}
          # A node may wait long for the other seeds, or check its state after a crash.
          startupProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/flotilla}
            - {name: config, mountPath: /etc/flotilla/config, readOnly: true}
            - {name: keys, mountPath: /etc/flotilla/keys, readOnly: true}
            - {name: tls, mountPath: /etc/flotilla/tls, readOnly: true}
            - {name: memory, mountPath: /dev/shm}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ quote $name }}}
        - name: keys
          secret: {secretName: {{ include "flotilla.keysSecret" . | quote }}, defaultMode: 0440}
        - name: tls
          secret: {secretName: {{ include "flotilla.tlsSecret" . | quote }}, defaultMode: 0440}
        # Encrypted images are scanned here, and the default of 64 MB is too small for them.
        - name: memory
          emptyDir: {medium: Memory}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
