{{/* Takes the context, a component, and the arguments of its containers by name. Each command has a container, because the image has no shell. */}}
{{- define "leasehold.cronJob" }}
{{- $ := first . }}{{ $component := index . 1 }}{{ $own := get $.Values $component }}
{{- $values := dict "resources" $own.resources "podSpec" (omit $.Values.nodes.podSpec "affinity" "topologySpreadConstraints") }}
{{- $secrets := dict "client" ($.Values.tls.backupSecret | default $.Values.tls.clientSecret) }}
---
apiVersion: batch/v1
kind: CronJob
{{ include "leasehold.metadata" (list $ (print "-" $component) $component) }}
spec:
  schedule: {{ quote $own.schedule }}
  # With Forbid, a pod that cannot start would block all later runs.
  concurrencyPolicy: Replace
  jobTemplate:
    spec:
      # One retry only, because a retry repeats all commands, and each new backup deletes an old one.
      backoffLimit: 1
      template:
        metadata:
          labels: { {{- include "leasehold.labels" (list $ $component) }}}
          annotations: {{ toJson $.Values.nodes.podAnnotations }}
        spec:
          restartPolicy: Never
          {{- include "leasehold.pod" (list $ $component $values $secrets) | nindent 10 }}
            {{- with get $own "existingClaim" }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
            {{- end }}
          containers:
            {{- range $name, $arguments := last . }}
            - args: {{ prepend $arguments "--timeout=2m" | toJson }}
              {{- include "leasehold.container" (list $ $name $values $secrets) | nindent 14 }}
                {{- if get $own "existingClaim" }}
                - {name: backups, mountPath: /backups}
                {{- end }}
              env:
                {{- include "leasehold.endpoints" $ | nindent 16 }}
                {{- include "leasehold.credentials" $ | nindent 16 }}
            {{- end }}
{{- end }}

{{- include "leasehold.check" . }}
{{- /* The chart does not create the PVC, because `helm install --wait` would wait until the first backup binds it. */}}
{{- if .Values.backup.existingClaim }}
  {{- $backup := list "backup" "/backups" (printf "--keep=%d" (int .Values.backup.keep)) }}
  {{- $commands := dict "cluster" (prepend $backup "cluster") }}
  {{- if and .Values.store.enabled (not .Values.store.postgres.urlSecret) }}{{ $_ := set $commands "store" (prepend $backup "data") }}{{ end }}
  {{- include "leasehold.cronJob" (list . "backup" $commands) }}
{{- end }}
{{- with .Values.prune.prefixes }}
  {{- $commands := dict }}
  {{- range $number, $prefix := . }}{{ $_ := set $commands (printf "prefix-%d" $number) (list "data" "prune" "--" (toString $prefix)) }}{{ end }}
  {{- include "leasehold.cronJob" (list $ "prune" $commands) }}
{{- end }}
