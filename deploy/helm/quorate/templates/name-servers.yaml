{{- $selector := include "quorate.selector" (list . "namesrv" "") -}}
# Gives every broker and name server its DNS name. Members must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "nodes") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/instance: {{ quote .Release.Name }}
    quorate/node: "true"
  ports:
    - {name: metrics, port: 9464}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (list . "namesrv") | nindent 2 }}
spec:
  selector:
    {{- $selector | nindent 4 }}
  ports:
    - {name: clients, port: 9876}
---
{{ include "quorate.nodes" (dict
  "root" . "suffix" "namesrv" "selector" $selector "replicas" .Values.nameServers.replicas "values" .Values.nameServers
  "node" "ns" "ports" (dict "clients" 9876 "peers" 9877)
  "config" (include "quorate.config" (list . .Values.groups))
  "restarts" (include "quorate.config" (list . list))
) }}
