{{- include "leasehold.check" . }}
{{- /* The chart does not create the PVC, because `helm install --wait` would wait until the first backup binds it. */}}
{{- if .Values.backup.existingClaim }}
{{- $values := dict "resources" .Values.backup.resources "podSpec" (omit .Values.nodes.podSpec "affinity" "topologySpreadConstraints") }}
{{- $secrets := dict "client" (.Values.tls.backupSecret | default .Values.tls.clientSecret) }}
{{- /* Each command has a container, because the image has no shell. */}}
{{- $commands := dict "cluster" "cluster" }}
{{- if and .Values.store.enabled (not .Values.store.postgres.urlSecret) }}{{ $_ := set $commands "store" "data" }}{{ end }}
apiVersion: batch/v1
kind: CronJob
{{ include "leasehold.metadata" (list . "-backup" "backup") }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  # With Forbid, a pod that cannot start would block all later runs.
  concurrencyPolicy: Replace
  jobTemplate:
    spec:
      # One retry only, because a retry repeats all commands, and each new backup deletes an old one.
      backoffLimit: 1
      template:
        metadata:
          labels: { {{- include "leasehold.labels" (list . "backup") }}}
          annotations: {{ toJson .Values.nodes.podAnnotations }}
        spec:
          restartPolicy: Never
          {{- include "leasehold.pod" (list . "backup" $values $secrets) | nindent 10 }}
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote .Values.backup.existingClaim }}}}
          containers:
            {{- range $name, $command := $commands }}
            - args: [--timeout=2m, {{ $command }}, backup, /backups, --keep={{ int $.Values.backup.keep }}]
              {{- include "leasehold.container" (list $ $name $values $secrets) | nindent 14 }}
                - {name: backups, mountPath: /backups}
              env:
                {{- include "leasehold.endpoints" $ | nindent 16 }}
                {{- include "leasehold.credentials" $ | nindent 16 }}
            {{- end }}
{{- end }}
