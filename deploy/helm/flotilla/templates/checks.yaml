{{- /* Refuses combinations of values, with better messages than the schema could give. */ -}}
{{- $values := .Values -}}
{{- $isExposed := or $values.ingress.enabled (ne $values.service.type "ClusterIP") -}}
{{- if and $isExposed $values.anonymousPull.enabled (not $values.anonymousPull.networks) -}}
  {{- fail (cat
    "behind an Ingress, a NodePort or a LoadBalancer, anyone may appear to come from a private network:"
    "set anonymousPull.networks, or anonymousPull.enabled=false"
  ) -}}
{{- end -}}
{{- if and $values.ingress.enabled (not $values.ingress.host) -}}
  {{- fail "ingress.enabled needs ingress.host" -}}
{{- end -}}
{{- if and (eq $values.tls.mode "secret") (not $values.tls.secretName) -}}
  {{- fail "tls.mode=secret needs tls.secretName" -}}
{{- end -}}
{{- if and (ne $values.tls.mode "secret") $values.tls.secretName -}}
  {{- fail "tls.secretName is used only with tls.mode=secret" -}}
{{- end -}}
{{- if ne (eq $values.tls.mode "certManager") (hasKey $values.tls.issuerRef "name") -}}
  {{- fail "tls.mode=certManager and tls.issuerRef.name need each other" -}}
{{- end -}}
{{- if and $values.region.join (not $values.existingSecret) -}}
  {{- fail "region.join needs existingSecret, with a copy of the first region's keys" -}}
{{- end -}}
{{- if and $values.region.dr (not $values.region.join) -}}
  {{- fail "region.dr needs region.join, because a disaster recovery region cannot create the cluster" -}}
{{- end -}}
{{- $agent := $values.agent | default dict -}}
{{- if and $agent.enabled (not (and $agent.port $agent.peerPort $agent.cacheDir $agent.cacheSize)) -}}
  {{- fail "--reuse-values lacks the defaults of `agent`, which is new: upgrade with --reset-then-reuse-values" -}}
{{- end -}}
{{- $hasDaemonSet := or $values.mirror.enabled $agent.enabled -}}
{{- if and $hasDaemonSet (not $values.anonymousPull.enabled) (not $values.mirror.loginSecret) -}}
  {{- fail "the nodes would refuse the mirror's pulls: set mirror.loginSecret, or anonymousPull.enabled=true" -}}
{{- end -}}
{{- range $key, $instead := dict
  "node.data_dir" "persistence" "node.name" "fullnameOverride" "node.region" "region.name" "node.dr" "region.dr"
  "peer.advertise" "region.peerDomain" "http.tls" "tls"
-}}
  {{- $path := splitList "." $key -}}
  {{- if hasKey (dig (first $path) dict $values.config) (last $path) -}}
    {{- fail (printf "the chart sets config.%s itself: see the value %s" $key $instead) -}}
  {{- end -}}
{{- end -}}
