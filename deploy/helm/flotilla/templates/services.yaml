apiVersion: v1
kind: Service
metadata:
  {{- include "flotilla.metadata" (list . "registry" "") | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  externalTrafficPolicy: {{ .Values.service.externalTrafficPolicy }}
  {{- end }}
  {{- with .Values.service.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "flotilla.selector" (list . "node") | nindent 4 }}
  ports:
    - name: https
      port: {{ int .Values.service.port }}
      targetPort: https
      appProtocol: https
      {{- with .Values.service.nodePort }}
      nodePort: {{ int . }}
      {{- end }}
    - name: https-mirror
      port: {{ int .Values.service.mirrorPort }}
      targetPort: https-mirror
      appProtocol: https
      {{- with .Values.service.mirrorNodePort }}
      nodePort: {{ int . }}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "flotilla.metadata" (list . "headless" "-headless") | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "flotilla.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: peer, port: 5100, protocol: UDP}
    - {name: https, port: 5000}
    - {name: admin, port: 9100}
