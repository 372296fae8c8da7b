{{- with .Values.backup }}
{{- if .to }}
{{- $selector := include "quorate.selector" (list $ "backup" "") }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "quorate.metadata" (list $ "backup") | nindent 2 }}
spec:
  schedule: {{ quote .schedule }}
  # Pruning must not overlap another backup.
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels:
            {{- $selector | nindent 12 }}
          annotations: {{ include "quorate.jobPodAnnotations" $ }}
        spec:
          {{- include "quorate.podBasics" (list $ $selector 10001 false) | nindent 10 }}
          serviceAccountName: {{ include "quorate.serviceAccount" $ | quote }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              args: [backup, {{ quote .to }}, --keep, {{ int .keep | quote }}, --strict]
              env:
                {{- include "quorate.env" $ | nindent 16 }}
              envFrom: {{ include "quorate.objectStorage" $ }}
              resources: {{ toJson .resources }}
              {{- include "quorate.container" (list $ false) | nindent 14 }}
          volumes:
            {{- include "quorate.volumes" (list $ "namesrv") | nindent 12 }}
{{- end }}
{{- end }}
