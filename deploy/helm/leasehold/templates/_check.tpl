{{/* All keys of values.yaml with their types. A JSON schema is not used, because its errors omit the allowed values. */}}
{{- define "leasehold.types" -}}
init: bool
gracePeriod: string
secure: bool
plainText: bool
applications: map
certManager: bool
teams: {enabled: bool, prefix: string,
  oidc: {url: string, audience: string, ca: string, groupsClaim: string, teamGroup: string, operatorGroup: string}}
quotas: map
image: {repository: string, tag: string, pullPolicy: string, pullSecrets: list}
nodes: {replicas: number, volume: &volume {size: string, storageClass: string}, settings: map, resources: map, podAnnotations: map, podSpec: map}
store: {enabled: bool, replicas: number, postgres: {urlSecret: string, caSecret: string}, volume: *volume, settings: map, resources: map,
  podAnnotations: map, podSpec: map}
ui: {enabled: bool, hosts: list, resources: map, podAnnotations: map, podSpec: map}
backup: {existingClaim: string, schedule: string, keep: number, resources: map}
tls: {serverSecret: string, clientSecret: string, backupSecret: string, storeSecret: string, peerSecret: string}
accessSecret: string
podSecurityContext: map
networkPolicy: {enabled: bool, clients: list}
monitoring: {enabled: bool, rules: string, labels: map}
{{- end }}

{{/* Aborts rendering. Takes a format and its arguments. */}}
{{- define "leasehold.fail" -}}
{{- $text := first . }}
{{- range rest . }}{{ $text = join (toString .) (regexSplit "%v" $text 2) }}{{ end }}
{{- fail (print "\n\n" $text) }}
{{- end }}

{{/* Takes a path, its values and their types. A missing map or list becomes empty, so that null clears a default.
`plainText` can be missing, because --reuse-values ignores new defaults. */}}
{{- define "leasehold.checkTypes" -}}
{{- $path := index . 0 }}{{ $values := index . 1 }}{{ $types := index . 2 }}
{{- range $key, $_ := $values }}
  {{- if not (hasKey $types $key) }}
    {{- include "leasehold.fail" (list "%v%v is not a value of this chart. Use one of these: %v%v. `helm show values` explains them."
      $path $key $path (keys $types | sortAlpha | join (print ", " $path))) }}
  {{- end }}
{{- end }}
{{- range $key, $type := $types }}
  {{- $wanted := kindIs "map" $type | ternary "map" $type }}
  {{- if and (kindIs "invalid" (index $values $key)) (eq $wanted "map") }}{{ $_ := set $values $key dict }}{{ end }}
  {{- $value := index $values $key }}
  {{- $got := get (dict "int64" "number" "float64" "number" "int" "number" "slice" "list") (kindOf $value) | default (kindOf $value) }}
  {{- if and (ne $got $wanted) (not (and (eq $got "invalid") (or (has $key (list "init" "plainText")) (eq $wanted "list")))) }}
    {{- $hints := dict "bool" "true or false, without quotes" "number" "a number, without quotes" "list" "a list, such as --set 'KEY={a,b}'"
      "string" "a string. Quote it, or use --set-string" "map" "a map. Set one of its keys, as in values.yaml" }}
    {{- include "leasehold.fail" (list "%v%v is %v, but must be %v." $path $key (toJson $value) (get $hints $wanted)) }}
  {{- end }}
  {{- if kindIs "map" $type }}{{ include "leasehold.checkTypes" (list (print $path $key ".") $value $type) }}{{ end }}
{{- end }}
{{- end }}

{{/* "true" if the text is empty, or a prefix that the servers refuse. */}}
{{- define "leasehold.isMistypedPrefix" -}}
{{ if regexMatch `^$|[*]|/[,;]|[,;] |^["']|(^|/)\s|\s(/|$)` . }}true{{ end }}
{{- end }}

{{/* Checks the values, and adds the defaults of `secure`. Each template begins with this, because Helm renders them in its own order. */}}
{{- define "leasehold.check" -}}
{{- $name := include "leasehold.name" . }}{{ $v := .Values }}
{{- if and (hasKey $v "gracePeriod") (not (regexMatch "^([0-9]+ ?(ms|s|m|min|h|d|days?) ?)*$" (toString $v.gracePeriod))) }}
  {{- include "leasehold.fail" (list "gracePeriod is %v, but must be a duration with a unit, such as 90s or 2m." $v.gracePeriod) }}
{{- end }}
{{- range $key, $reason := dict "grantKeysSecret" "the store gets its key from the cluster" "prune" "the store prunes by itself" }}
  {{- if not (kindIs "invalid" (index $v $key)) }}
    {{- include "leasehold.fail" (list "%v is not a value of this chart, because %v. Remove it from your values, or upgrade with --reset-then-reuse-values --set %v=null." $key $reason $key) }}
  {{- end }}
{{- end }}
{{- include "leasehold.addDefaults" (list $v (include "leasehold.teamDefaults" . | fromYaml)) }}
{{- /* A parent chart adds the first two keys. Helm can keep the other two as null. */}}
{{- include "leasehold.checkTypes" (list "" (omit $v "global" "enabled" "grantKeysSecret" "prune") (include "leasehold.types" . | fromYaml)) }}
{{- if $v.secure }}
  {{- range $key, $ending := dict "serverSecret" "server" "clientSecret" "operator" "backupSecret" "backup" "peerSecret" "peer" }}
    {{- $_ := set $v.tls $key (get $v.tls $key | default (print $name "-" $ending)) }}
  {{- end }}
  {{- $_ := set $v "accessSecret" ($v.accessSecret | default (print $name "-rules")) }}
  {{- if $v.store.enabled }}{{ $_ := set $v.tls "storeSecret" ($v.tls.storeSecret | default (print $name "-store")) }}{{ end }}
{{- end }}
{{- range $application, $prefixes := $v.applications }}
  {{- $reserved := list "backup" "ca" "operator" "peer" "peer-ca" "rules" "server" "store" }}
  {{- if kindIs "invalid" $prefixes }}
    {{- $_ := unset $v.applications $application }}
  {{- else if or (has $application $reserved) (not (regexMatch "^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$" $application)) }}
    {{- include "leasehold.fail" (list "applications.%v is not allowed. Choose a name of lower-case letters, digits and hyphens, other than %v." $application (join ", " $reserved)) }}
  {{- else if not (and (kindIs "slice" $prefixes) $prefixes) }}
    {{- include "leasehold.fail" (list "applications.%v is %v, but must be a list of prefixes, such as --set 'applications.%v={jobs/}'." $application (toJson $prefixes) $application) }}
  {{- else if not $v.secure }}
    {{- include "leasehold.fail" (list "applications.%v has no effect without access rules. Set secure=true." $application) }}
  {{- else if ne $v.accessSecret (print $name "-rules") }}
    {{- include "leasehold.fail" (list "applications.%v has no effect, because accessSecret replaces the chart's rules. Move the rule to your file, or remove accessSecret." $application) }}
  {{- end }}
  {{- /* An empty prefix would give the application every resource. The servers refuse the other forms. */}}
  {{- range $prefixes }}
    {{- if or (kindIs "invalid" .) (include "leasehold.isMistypedPrefix" (toString .)) }}
      {{- include "leasehold.fail" (list "applications.%v has the prefix %v. Write prefixes such as {jobs/,billing/}, without spaces, stars or a final comma." $application (toJson .)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,41}$" $name) }}
  {{- include "leasehold.fail" (list "The names of this release would begin with %v, but this may have at most 42 characters and no dot, and must begin with a letter. Choose another name for the release." $name) }}
{{- else if not (has (toString $v.nodes.replicas) (list "3" "5")) }}
  {{- include "leasehold.fail" (list "nodes.replicas is %v, but must be 3 or 5. Three nodes survive the loss of one, and five the loss of two. One machine can run all of them." $v.nodes.replicas) }}
{{- else if not (and $v.image.repository $v.image.tag) }}
  {{- include "leasehold.fail" (list "image.repository or image.tag is empty. Set both, or leave them out for the defaults.") }}
{{- else if lt (int $v.store.replicas) 1 }}
  {{- include "leasehold.fail" (list "store.replicas is %v, but must be at least 1. For no store, set store.enabled=false." $v.store.replicas) }}
{{- else if and (gt (int $v.store.replicas) 1) (not $v.store.postgres.urlSecret) }}
  {{- include "leasehold.fail" (list "store.replicas is %v, but must be 1, because each store would have its own data. For more stores, set store.postgres.urlSecret." $v.store.replicas) }}
{{- else if and $v.store.postgres.caSecret (not $v.store.postgres.urlSecret) }}
  {{- include "leasehold.fail" (list "store.postgres.caSecret needs store.postgres.urlSecret. Set both, or neither.") }}
{{- else if lt (int $v.backup.keep) 1 }}
  {{- include "leasehold.fail" (list "backup.keep is %v, but must be at least 1. For no backups, leave backup.existingClaim empty." $v.backup.keep) }}
{{- else if and $v.certManager (not $v.secure) }}
  {{- include "leasehold.fail" (list "certManager has no effect without TLS. Set secure=true.") }}
{{- else if and $v.tls.backupSecret (not $v.tls.serverSecret) }}
  {{- include "leasehold.fail" (list "tls.backupSecret has no effect without TLS. Set secure=true.") }}
{{- else if and $v.tls.storeSecret (not $v.tls.serverSecret) }}
  {{- include "leasehold.fail" (list "tls.storeSecret has no effect without TLS. Set secure=true.") }}
{{- else if and $v.store.enabled $v.accessSecret $v.tls.serverSecret (not $v.tls.storeSecret) }}
  {{- include "leasehold.fail" (list "accessSecret needs tls.storeSecret, because the store is a client of the nodes. Set it to a Secret with a client certificate, and give that client the permission `store` on the resource \"\".") }}
{{- else if and $v.backup.existingClaim $v.accessSecret $v.tls.serverSecret (not $v.tls.backupSecret) }}
  {{- include "leasehold.fail" (list "accessSecret needs tls.backupSecret, because the CronJob would otherwise be an admin. Set it to a Secret with a client certificate, and give that client the permission `backup` on the resource \"\".") }}
{{- else if ne (empty $v.tls.serverSecret) (empty $v.tls.clientSecret) }}
  {{- include "leasehold.fail" (list "tls.serverSecret and tls.clientSecret belong together, because the chart's own commands need a certificate. Set both, or neither.") }}
{{- else if and $v.monitoring.rules (not (hasKey (fromYaml $v.monitoring.rules) "groups")) }}
  {{- include "leasehold.fail" (list "monitoring.rules must be the content of a rules file. Use --set-file monitoring.rules=deploy/monitoring/alerts.yml.") }}
{{- end }}
{{- range $key := list "nodes" "store" }}
  {{- $size := (get $v $key).volume.size }}
  {{- if not (regexMatch "^[0-9.]+[MGT]i?$" $size) }}
    {{- include "leasehold.fail" (list "%v.volume.size is %v, but must be a size such as 500Mi or 10Gi." $key $size) }}
  {{- end }}
{{- end }}
{{- include "leasehold.checkPorts" . }}
{{- include "leasehold.checkTeams" . }}
{{- include "leasehold.checkQuotas" . }}
{{- end }}
