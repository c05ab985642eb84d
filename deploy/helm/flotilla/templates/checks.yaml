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
{{- if ne (eq $values.tls.mode "certManager") (hasKey ($values.tls.issuerRef | default dict) "name") -}}
  {{- fail "tls.mode=certManager and tls.issuerRef.name need each other" -}}
{{- end -}}
{{- if and $values.region.join (not $values.existingSecret) -}}
  {{- fail "region.join needs existingSecret, with a copy of the first region's keys" -}}
{{- end -}}
{{- $node := printf "%s%s-%d" (include "flotilla.nodePrefix" .) (include "flotilla.name" .) (sub $values.replicas 1) -}}
{{- if gt (len $node) 64 -}}
  {{- fail (printf "the node name %s has over 64 characters: shorten region.name, or set fullnameOverride" $node) -}}
{{- end -}}
{{- if and $values.region.dr (not $values.region.join) -}}
  {{- fail "region.dr needs region.join, because a disaster recovery region cannot create the cluster" -}}
{{- end -}}
{{- if and (or $values.service.nodePort $values.service.mirrorNodePort) (eq $values.service.type "ClusterIP") -}}
  {{- fail "service.nodePort and service.mirrorNodePort need service.type NodePort or LoadBalancer" -}}
{{- end -}}
{{- if and $values.service.loadBalancerSourceRanges (ne $values.service.type "LoadBalancer") -}}
  {{- fail "service.loadBalancerSourceRanges needs service.type=LoadBalancer" -}}
{{- end -}}
{{- if and ($values.serviceAccount).annotations (not ($values.serviceAccount).create) -}}
  {{- fail "serviceAccount.annotations needs serviceAccount.create=true" -}}
{{- end -}}
{{- $backup := (include "flotilla.config" . | fromJson).backup | default dict -}}
{{- if and $backup.to (not $backup.passphrase_file) -}}
  {{- fail (cat
    "backup.to needs backup.passphraseSecret, a Secret with the key `passphrase`. The chart generates none, because"
    "a restore needs it after this Kubernetes cluster is lost: create it, and keep a copy elsewhere"
  ) -}}
{{- end -}}
{{- if and ($values.restore).from (not $backup.passphrase_file) -}}
  {{- fail "restore.from needs backup.passphraseSecret, with the passphrase that the backup was made with" -}}
{{- end -}}
{{- if and ($values.restore).from $values.region.join -}}
  {{- fail "restore.from creates a cluster, so it cannot be combined with region.join" -}}
{{- end -}}
{{- if and ($values.restore).at (not ($values.restore).from) -}}
  {{- fail "restore.at needs restore.from" -}}
{{- end -}}
{{- $agent := $values.agent | default dict -}}
{{- if and $agent.enabled (not (and $agent.port $agent.peerPort $agent.cacheDir $agent.cacheSize)) -}}
  {{- fail "--reuse-values lacks the defaults of `agent`, which is new: upgrade with --reset-then-reuse-values" -}}
{{- end -}}
{{- $hasDaemonSet := or $values.mirror.enabled $agent.enabled -}}
{{- if and $hasDaemonSet (not $values.anonymousPull.enabled) (not $values.mirror.loginSecret) -}}
  {{- fail "the nodes would refuse the mirror's pulls: set mirror.loginSecret, or anonymousPull.enabled=true" -}}
{{- end -}}
{{- $reporter := $values.reporter | default dict -}}
{{- if and $reporter.enabled (not (and $reporter.cluster $reporter.loginSecret)) -}}
  {{- fail "reporter.enabled needs reporter.cluster and reporter.loginSecret: see docs/in-use.md" -}}
{{- end -}}
{{- range $key, $instead := dict
  "node.data_dir" "persistence" "node.name" "fullnameOverride" "node.region" "region.name" "node.dr" "region.dr"
  "peer.advertise" "region.peerDomain" "http.tls" "tls"
-}}
  {{- $path := splitList "." $key -}}
  {{- if hasKey (dig (first $path) dict ($values.config | default dict)) (last $path) -}}
    {{- fail (printf "the chart sets config.%s itself: see the value %s" $key $instead) -}}
  {{- end -}}
{{- end -}}
