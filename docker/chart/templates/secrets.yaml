{{- /*
Generated Secrets are hooks that run only if the Secret is missing. They are not part of a release,
so no upgrade, rollback or uninstallation changes or deletes them.
*/}}
{{- define "raftcache.secretMetadata" -}}
namespace: {{ .Release.Namespace }}
labels: {{- include "raftcache.labels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-weight: "-1"
{{- end }}
{{- $name := include "raftcache.fullname" . }}
{{- if not (or .Values.auth.existingSecret (lookup "v1" "Secret" .Release.Namespace $name)) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "raftcache.secretMetadata" . | nindent 2 }}
data:
  secret: {{ randAlphaNum 48 | b64enc }}
  password: {{ randAlphaNum 32 | b64enc }}
{{- end }}
{{- $tlsName := include "raftcache.tlsSecretName" . }}
{{- if and .Values.tls.enabled (not (or .Values.tls.existingSecret (lookup "v1" "Secret" .Release.Namespace $tlsName))) }}
{{- $short := printf "%s.%s" $name .Release.Namespace }}
{{- $names := list $name $short (printf "%s.svc" $short) (include "raftcache.serviceHost" .) (printf "*.%s" (include "raftcache.podDomain" .)) "localhost" }}
{{- $ca := genCA (printf "%s CA" $name) 3650 }}
{{- $cert := genSignedCert $name (list "127.0.0.1") $names 3650 $ca }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $tlsName }}
  {{- include "raftcache.secretMetadata" . | nindent 2 }}
data:
  tls.crt: {{ b64enc $cert.Cert }}
  tls.key: {{ b64enc $cert.Key }}
  ca.crt: {{ b64enc $ca.Cert }}
  # Kept for issuing client certificates. It is not mounted in any pod.
  ca.key: {{ b64enc $ca.Key }}
{{- end }}
